// The deliberate faults of `verify --break`.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/schedule.h"
#include "millrace/tools/verify/verify.h"

namespace millrace::internal {

// Makes sure that the fault has an effect: moves a planned cut that would hide it and adds a note,
// or throws Error(kInvalidArgument).
void prepare_fault(Break fault, const Schedule& schedule, ResolvedRun& job,
                   std::vector<std::string>& notes);

// Changes the run only. The references never see the setup.
void inject_fault(const VerifyOptions& options, SessionSetup& setup);

}  // namespace millrace::internal
