// The documented keys of run.toml (keys.def, and each method.def). The parser accepts no others,
// and tests/planning/config/keys_test.cc compares the defaults with the parser's.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace {

struct RunKey {
  std::string path;           // "train.lr"
  std::string default_value;  // in TOML; empty if the parser leaves the key unset
  std::string text;
  bool is_shared = true;  // false if a method.def lists it

  std::string table() const;  // "train"; empty at the top level
};

const std::vector<RunKey>& run_keys();

// Throws Error(kInternal) if a configuration that the parser accepted has an undocumented key.
void check_keys_are_listed(const Value& root);

// docs/keys.md
std::string keys_page();

}  // namespace millrace
