// `millrace run --max-restarts`: runs a script again after it has failed, as torchrun does.
#pragma once

#include <functional>

namespace millrace {

// Is called in a child process, with the restarts so far. It calls `on_start` just before it
// executes the script. It returns an exit status, or throws, if it cannot get that far.
using ScriptAttempt = std::function<int(int restarts, const std::function<void()>& on_start)>;

// Returns the last attempt's exit status, or dies of its signal. There is no further attempt after
// a stop signal, which is passed on to the script, or if the first one has not started. The script
// gets kRestartsVariable. In the child, this returns or throws what `attempt` does.
int run_with_restarts(int max_restarts, const ScriptAttempt& attempt);

}  // namespace millrace
