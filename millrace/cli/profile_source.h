// The profile that `plan`, `schedule`, `simulate` and `cost` take.
#pragma once

#include <string>

#include "millrace/core/profile.h"

namespace millrace::cli {

// Reads a profile file, or the profile of a run folder. For a run configuration, the error gives
// the command that profiles it.
Profile read_profile_argument(const std::string& path);

// Whether the model is a graph network, for which the planners' plans and times do not hold.
bool is_graph_profile(const Profile& profile);
inline constexpr const char* kGraphProfileAdvice =
    "this is the profile of a graph network, whose plan and times depend on the graph; use "
    "`millrace train --dry-run`";

}  // namespace millrace::cli
