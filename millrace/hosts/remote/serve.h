// The main loop of a worker: a process that holds a part of a script's model, and runs none of the
// user's code.
//
// - remote/commands reads the script's messages, and remote/executor obeys them.
// - remote/job is the connection, which the script's process has too.
// - The script decides everything: what each worker holds, and when it frees it.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/world_place.h"

namespace millrace {

// Joins the script's job, and obeys the script until that has ended. It outlives the loss of other
// workers. Without `devices` it uses its share of the host's GPUs, or else its CPU. Throws an Error
// if it cannot join. It outwaits a silent script, so the caller must end this process if the
// script's host is gone. `is_newcomer` is as for remote::Job.
void serve_script(const WorldPlace& place, const std::vector<std::string>& devices,
                  bool is_newcomer);

}  // namespace millrace
