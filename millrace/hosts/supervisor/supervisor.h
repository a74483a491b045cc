// The supervisor: a process that provides a script's workers, and ends them when the script ends.
// `millrace run` and python/millrace/_launch/hosts.py start it with a request in JSON.
//
// - supervisor/starter starts workers, as a supervisor/worker_pool at a time. They wait for the
//   script in supervisor/standby.
// - supervisor/table hands them to the script, and watches them.
// - supervisor/script_progress tells the user what the script is doing.
//
// It prints "ready" once the first workers stand by. The script then connects to its Unix socket,
// and sends messages whose "do" is one of these:
//
//   join         Asks for the workers that stand by, and has the user's "timeout_s" if it is set.
//                The answer has their place, and a listening socket. If one fails before all have
//                joined, a further message gives the "error". Later workers cause an "offer".
//   watch        The answer, "losses", has a pipe that gets a line with each lost worker's number.
//   lost         The script has given these "workers" up.
//   only_copies  These "workers" have the only copy of a trained tensor.
//   phase, steps See ScriptProgress.
//
// The script ends the workers by shutting its end of the connection down, and knows that they have
// ended when this end closes.
#pragma once

#include <string>

namespace millrace {

// Returns the exit status, and prints its own errors.
int run_supervisor(const std::string& request_json);

}  // namespace millrace
