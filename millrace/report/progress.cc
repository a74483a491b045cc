#include "millrace/report/progress.h"

#include <fmt/format.h>

#include <algorithm>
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

std::string describe(const StepEvent& event) {
  const bool has_total = event.total_steps > 0;
  return fmt::format("epoch {} step {}{}  loss {:.4f}  {:.0f} samples/s{}{}", event.epoch + 1,
                     event.step, has_total ? fmt::format("/{}", event.total_steps) : "", event.loss,
                     event.samples_per_s,
                     has_total ? fmt::format("  {} left", format_time_left(event.time_left_s)) : "",
                     event.skipped ? "  update skipped" : "");
}

std::string describe(const EvalEvent& event) {
  if (event.predictions == 0) {
    return fmt::format("after epoch {}: test loss {:.4f}", event.epoch, event.loss);
  }
  const std::string validation = event.validation ? fmt::format("; validation accuracy {:.2f}%",
                                                                100 * event.validation->accuracy)
                                                  : "";
  return fmt::format("after epoch {}: test accuracy {:.2f}% ({} of {}), loss {:.4f}{}", event.epoch,
                     100 * event.accuracy, format_count(event.correct),
                     format_count(event.predictions), event.loss, validation);
}

std::string describe(const CheckpointEvent& event) {
  return fmt::format("checkpoint at step {}: {}", event.step, event.path);
}

std::string describe(const RecoveryEvent& event) {
  std::string cause = event.cause;
  std::ranges::replace_if(
      cause, [](unsigned char c) { return c < ' '; }, ' ');
  return fmt::format("recovered by {} from step {} with {} worker{}, {} step{} lost: {}",
                     event.method, event.step, event.workers, event.workers == 1 ? "" : "s",
                     event.steps_lost, event.steps_lost == 1 ? "" : "s", cause);
}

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
    output.progress(describe(event));
  };
  const auto print_event = [&output](const auto& event) {
    output.line(to_value(event));
    output.text(describe(event) + "\n");
  };
  callback.on_eval = print_event;
  callback.on_checkpoint = print_event;
  callback.on_recovery = print_event;
  callback.on_done = [&output](const DoneEvent& event) { output.line(to_value(event)); };
  // From every process. The launcher prefixes the line with the process's number.
  callback.on_stall = [&output](const std::string& text) { output.warning(text + "\n"); };
  return callback;
}

}  // namespace millrace
