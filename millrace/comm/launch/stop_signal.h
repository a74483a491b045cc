// Turns SIGINT, SIGTERM, SIGUSR1 and SIGHUP into a request to stop at the next step.
#pragma once

#include "millrace/core/events.h"

namespace millrace {

// Installs the signal handlers for the rest of the process's life, and returns a callback that
// stops the run after one of the signals. A second SIGINT or SIGTERM ends the process at once,
// unless a launcher started it: that one ends it. An ignored SIGHUP stays ignored, and SIGPIPE is
// ignored from now on unless it has a handler.
Callback stop_on_signals();

// SIGINT, or SIGTERM for the others; 0 if none has arrived.
int stop_signal();

}  // namespace millrace
