#include "millrace/report/progress.h"

#include <fmt/format.h>

#include <cmath>
#include <cstdio>

#include "millrace/base/text.h"
#include "millrace/report/output.h"
#include "millrace/report/run_metrics.h"

namespace millrace {
namespace {

std::string format_time_left(double seconds) {
  const int64_t whole = std::llround(seconds);
  return whole >= 3600 ? fmt::format("{}:{:02}:{:02}", whole / 3600, whole / 60 % 60, whole % 60)
                       : fmt::format("{}:{:02}", whole / 60, whole % 60);
}

}  // namespace

Callback print_progress() {
  static Output output(false);
  return print_progress(output);
}

Callback print_progress(Output& output) {
  // Before training starts a command may still answer with one JSON document, so no lines yet.
  const auto started = std::make_shared<bool>(false);
  Callback callback;
  callback.on_note = [&output, started](const std::string& text) {
    output.text(text + "\n");
    if (*started) {
      output.line(note_value(text));
    }
  };
  callback.on_summary = [&output](const std::string& text) { output.text("\n" + text + "\n"); };
  callback.on_progress = [&output](const std::string& task, double fraction) {
    output.progress(fmt::format("{}: {:3.0f}%", task, 100 * fraction));
  };
  callback.on_start = [&output, started](const StartEvent& event) {
    *started = true;
    for (const std::string& note : event.notes) {
      output.line(note_value(note));
    }
  };
  callback.on_step = [&output](const StepEvent& event) {
    output.line(to_value(event));
    output.progress(fmt::format("epoch {} step {}/{}  loss {:.4f}  {:.0f} samples/s  {} left",
                                event.epoch + 1, event.step, event.total_steps, event.loss,
                                event.samples_per_s, format_time_left(event.time_left_s)));
  };
  callback.on_eval = [&output](const EvalEvent& event) {
    output.line(to_value(event));
    output.text(fmt::format("after epoch {}: test accuracy {:.2f}% ({} of {}), loss {:.4f}\n",
                            event.epoch, 100 * event.accuracy, format_count(event.correct),
                            format_count(event.predictions), event.loss));
  };
  callback.on_checkpoint = [&output](const CheckpointEvent& event) {
    output.line(to_value(event));
    output.text(fmt::format("checkpoint at step {}: {}\n", event.step, event.path));
  };
  callback.on_done = [&output](const DoneEvent& event) { output.line(to_value(event)); };
  // From every process. The launcher prefixes the line with the process's number.
  callback.on_stall = [&output](const std::string& text) {
    output.end_progress();
    fmt::print(stderr, "{}\n", text);
  };
  return callback;
}

}  // namespace millrace
