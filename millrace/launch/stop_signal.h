// Turns SIGINT, SIGTERM and SIGUSR1 into a request to stop at the next step.
#pragma once

#include "millrace/core/events.h"

namespace millrace {

// Installs the signal handlers for the rest of the process's life, and returns a callback that
// stops the run after one of the signals. A second signal ends the process at once, unless it is
// one of several: those drain together, and their launcher ends them.
Callback stop_on_signals();

// SIGINT, or SIGTERM for the other two; 0 if none has arrived.
int stop_signal();

}  // namespace millrace
