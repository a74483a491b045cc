// The profile that `plan`, `schedule`, `simulate` and `cost` take.
#pragma once

#include <string>

#include "millrace/core/profile.h"

namespace millrace::cli {

// Reads a profile file, or the profile of a run folder. For a run configuration, the error gives
// the command that profiles it.
Profile read_profile_argument(const std::string& path);

}  // namespace millrace::cli
