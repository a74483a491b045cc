// Notices Ctrl-C during a long wait. Python handles signals only when native code has returned, so
// such a wait must end by itself.
#pragma once

namespace millrace {

// Returns the monotonic_s() of the last SIGINT or SIGTERM, or minus infinity. It sees the signals
// from the first call on, and only those that have a handler, which still runs. Call it regularly,
// because the program may install that handler again. Thread-safe.
double last_interrupt_s();

}  // namespace millrace
