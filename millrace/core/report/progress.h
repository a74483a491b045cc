// Prints a run's events: text for people, and JSON lines if the output asks for them.
#pragma once

#include <string>

#include "millrace/core/events.h"

namespace millrace {

class Output;

// An event's progress line, without a newline. A step omits the total and the time left if
// `total_steps` is 0 (unknown). An evaluation omits the accuracy if `predictions` is 0.
std::string describe(const StepEvent& event);
std::string describe(const EvalEvent& event);
std::string describe(const CheckpointEvent& event);
std::string describe(const RecoveryEvent& event);

enum class Verbosity {
  kBrief,    // notes, the chosen plan, a progress bar and the result
  kVerbose,  // also details, tables, and every evaluation and checkpoint
};

// Prints what `millrace train` prints, to standard output.
Callback print_progress(Verbosity verbosity = Verbosity::kBrief);
// Prints to `output`, which must outlive the callback. JSON lines do not depend on `verbosity`.
Callback print_progress(Output& output, Verbosity verbosity = Verbosity::kVerbose);

}  // namespace millrace
