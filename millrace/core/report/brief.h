// The text of a run's default output. Pure functions; no result ends with a newline.
#pragma once

#include <string>
#include <string_view>

#include "millrace/core/events.h"

namespace millrace {

// "note: TEXT", or the text itself if it starts with "warning: ", in lines of at most 100 columns.
// Every line has the label, for grep. A word, or a command in quotes, is never broken.
std::string note_lines(std::string_view text);

// "epoch 2 [####......]  45%  loss 0.3021  5120 samples/s  0:31 left". If the number of steps is
// unknown, the step takes the place of the bar.
std::string progress_bar(const StepEvent& event);

// "loss 0.3021  5120 samples/s  0:31 left"
std::string step_figures(const StepEvent& event);

// For the end of a progress line: "test 90.12%", "RMSE 3.214" or "test loss 0.2710".
std::string main_figure(const EvalEvent& event);

// "test accuracy 75.00% (3 of 4), loss 0.5000"
std::string evaluation_figures(const EvalEvent& event);

// In the label's units, so of any magnitude: "0.03214", "48213".
std::string format_rmse(double rmse);

// The seconds from one progress line of a log to the next. They grow with the run's age.
double log_interval_s(double elapsed_s);

}  // namespace millrace
