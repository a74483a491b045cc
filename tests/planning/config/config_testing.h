// Checks of keys and constraints, for the shared ones and for those of each method.
#pragma once

#include <functional>
#include <span>
#include <string>
#include <vector>

#include "millrace/planning/config/features.h"
#include "millrace/planning/config/keys.h"

namespace millrace {

RunConfig config_of_settings(const std::vector<std::string>& settings);

// The listed keys whose path starts with `prefix`. Fails if there is none.
std::vector<RunKey> keys_with_prefix(const std::string& prefix);

// Compares a key's row with the parser. `toml` is a configuration in which the key is unset and
// would have an effect. `add_late_defaults` sets what gets its default only after parsing.
void expect_key_matches_parser(const RunKey& key, const std::string& toml,
                               const std::function<void(RunConfig&)>& add_late_defaults = {});

struct ConflictCase {
  std::vector<std::string> first;  // settings that are valid alone
  std::vector<std::string> second;
  RunLayout layout;
  const char* key;
};

// Each of `rows` has a case, whose pair it rejects. A case whose key belongs to a method that is
// not built must be rejected for that reason.
void expect_conflicts(std::span<const Constraint> rows, const std::vector<ConflictCase>& cases);

}  // namespace millrace
