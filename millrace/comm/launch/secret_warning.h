// What process 0 prints if neither the user nor the launcher has given the job a secret. Slurm's
// job IDs are public, and torchrun's store answers anybody, so neither can supply one.
#pragma once

#include <string>
#include <string_view>

namespace millrace {

// One line, with the remedy for this WorldPlace::started_by.
std::string secret_warning(std::string_view started_by);

// How to give the job a secret under that launcher.
std::string secret_remedy(std::string_view started_by);

}  // namespace millrace
