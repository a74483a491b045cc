#include "millrace/core/report/progress.h"

#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <optional>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/counted.h"
#include "millrace/core/report/brief.h"
#include "millrace/core/report/output.h"
#include "millrace/core/report/run_metrics.h"

namespace millrace {
namespace {

// The progress of brief output: one line that replaces itself on a terminal, and few in a log.
class ProgressDisplay {
 public:
  explicit ProgressDisplay(Output& output) : output_(output) {}

  void print(const std::string& text) {
    output_.erase_progress();
    output_.text(text + "\n");
  }

  void show_task(const std::string& text) {
    if (output_.terminal() || is_due()) {
      show(text);
    }
  }

  void show_step(const StepEvent& event) {
    const bool is_first = !std::exchange(step_, event);
    is_current_ = false;
    if (is_first || is_due()) {
      show_last_step();
    }
  }

  void add_evaluation(const EvalEvent& event) { evaluation_ = "  " + main_figure(event); }

  // Leaves the last step on the screen.
  void finish() {
    evaluation_.clear();
    if (step_ && (output_.terminal() || !is_current_)) {
      show_last_step();
    }
    output_.end_progress();
    step_.reset();
  }

 private:
  bool is_due() const {
    constexpr double kRedrawS = 0.1;
    return monotonic_s() - shown_s_ >=
           (output_.terminal() ? kRedrawS : log_interval_s(shown_s_ - start_s_));
  }

  void show_last_step() {
    show((output_.terminal() ? progress_bar(*step_) : describe(*step_)) + evaluation_);
    is_current_ = true;
  }

  void show(const std::string& text) {
    if (output_.terminal()) {
      output_.progress(text);
    } else {
      print(text);
    }
    shown_s_ = monotonic_s();
  }

  Output& output_;
  const double start_s_ = monotonic_s();
  double shown_s_ = start_s_;
  std::optional<StepEvent> step_;
  bool is_current_ = false;  // `step_` has been shown
  std::string evaluation_;
};

std::string describe_task(const std::string& task, double fraction) {
  return fmt::format("{}: {:3.0f}%", task, 100 * fraction);
}

Callback print_brief_text(Output& output) {
  const auto display = std::make_shared<ProgressDisplay>(output);  // shared by the handlers
  Callback callback;
  callback.on_note = [display](const std::string& text) { display->print(note_lines(text)); };
  callback.on_brief = [display](const std::string& text) { display->print(text); };
  callback.on_progress = [display](const std::string& task, double fraction) {
    display->show_task(describe_task(task, fraction));
  };
  callback.on_step = [display](const StepEvent& event) { display->show_step(event); };
  callback.on_eval = [display](const EvalEvent& event) { display->add_evaluation(event); };
  callback.on_recovery = [display](const RecoveryEvent& event) { display->print(describe(event)); };
  callback.on_done = [display](const DoneEvent& /*event*/) { display->finish(); };
  return callback;
}

Callback print_verbose_text(Output& output) {
  Callback callback;
  callback.on_note = [&output](const std::string& text) { output.text(text + "\n"); };
  callback.on_detail = callback.on_note;
  callback.on_summary = [&output](const std::string& text) { output.text("\n" + text + "\n"); };
  callback.on_progress = [&output](const std::string& task, double fraction) {
    output.progress(describe_task(task, fraction));
  };
  callback.on_step = [&output](const StepEvent& event) { output.progress(describe(event)); };
  const auto print_event = [&output](const auto& event) { output.text(describe(event) + "\n"); };
  callback.on_eval = print_event;
  callback.on_checkpoint = print_event;
  callback.on_recovery = print_event;
  return callback;
}

Callback print_json_lines(Output& output) {
  // Before training starts a command may still answer with one JSON document, so no lines yet.
  const auto started = std::make_shared<bool>(false);
  Callback callback;
  callback.on_note = [&output, started](const std::string& text) {
    if (*started) {
      output.line(note_value(text));
    }
  };
  callback.on_detail = callback.on_note;
  callback.on_start = [&output, started](const StartEvent& event) {
    *started = true;
    for (const std::string& note : event.notes) {
      output.line(note_value(note));
    }
  };
  const auto print_event = [&output](const auto& event) { output.line(to_value(event)); };
  callback.on_step = print_event;
  callback.on_eval = print_event;
  callback.on_checkpoint = print_event;
  callback.on_recovery = print_event;
  callback.on_done = print_event;
  return callback;
}

}  // namespace

std::string describe(const StepEvent& event) {
  return fmt::format("epoch {} step {}{}  {}", event.epoch + 1, event.step,
                     event.total_steps > 0 ? fmt::format("/{}", event.total_steps) : "",
                     step_figures(event));
}

std::string describe(const EvalEvent& event) {
  return fmt::format("after epoch {}: {}", event.epoch, evaluation_figures(event));
}

std::string describe(const CheckpointEvent& event) {
  return fmt::format("checkpoint at step {}: {}", event.step, event.path);
}

std::string describe(const RecoveryEvent& event) {
  std::string cause = event.cause;
  std::ranges::replace_if(
      cause, [](unsigned char c) { return c < ' '; }, ' ');
  return fmt::format("recovered by {} from step {} with {}, {} lost: {}", event.method, event.step,
                     counted(event.workers, "worker"), counted(event.steps_lost, "step"), cause);
}

Callback print_progress(Verbosity verbosity) {
  static Output output(false);
  return print_progress(output, verbosity);
}

Callback print_progress(Output& output, Verbosity verbosity) {
  Callback callback = print_json_lines(output);
  callback.append(verbosity == Verbosity::kBrief ? print_brief_text(output)
                                                 : print_verbose_text(output));
  // From every process. The launcher prefixes the line with the process's number.
  callback.on_stall = [&output](const std::string& text) { output.warning(text + "\n"); };
  return callback;
}

}  // namespace millrace
