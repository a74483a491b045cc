// Prints a run's events: text for people, and JSON lines if the output asks for them.
#pragma once

#include "millrace/core/events.h"

namespace millrace {

class Output;

// Prints what `millrace train` prints, to standard output.
Callback print_progress();
// The same to `output`, which must outlive the callback.
Callback print_progress(Output& output);

}  // namespace millrace
