// A worker of a script: stands by until the script asks for it, and then serves it.
#pragma once

#include <string>
#include <vector>

#include "millrace/comm/launch/host_setup.h"

namespace millrace {

// Returns the exit status. Throws the errors that no launcher will print.
int run_worker(const std::vector<std::string>& devices);

// Describes this program, for setting up other hosts.
OwnWorker own_worker();
// Answers kIdentityCommand (launch/host_scripts.h).
int print_worker_identity(bool with_cuda);

}  // namespace millrace
