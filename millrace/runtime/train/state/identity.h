// The identity of a run: its settings, and digests of its model, data and files. Processes compare
// it before the first step, and a resumed run compares it with the checkpoint's.
#pragma once

#include <string>

#include "millrace/comm/world.h"
#include "millrace/core/checkpoint.h"
#include "millrace/core/run_config.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

// Reads a bounded part of the data and of the files that `config` names.
RunIdentity run_identity(const RunConfig& config, const Workload& workload);

// Collective. Throws Error(kInvalidArgument), naming a host and what differs there.
void check_same_identity(World& world, const RunIdentity& identity);

// A setting's value as an identity records it.
std::string setting_text(const Value& value);

// Eight hexadecimal digits.
std::string digest_of(const std::string& text);

}  // namespace millrace
