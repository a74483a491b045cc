#include "millrace/core/report/internal/read_metrics.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include "millrace/base/document.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/core/report/comparisons.h"
#include "millrace/core/report/internal/downsampler.h"
#include "millrace/core/report/internal/metrics_lines.h"

namespace millrace::internal {
namespace {

constexpr std::size_t kStepBuckets = 8192;
constexpr std::size_t kEvalBuckets = 1024;
constexpr std::size_t kMaxNotes = 200;

// A number that is not finite was written as null: JSON has no NaN.
double number_or_nan(Reader& line, const char* key) {
  const Value* value = line.raw(key);
  return value == nullptr || value->kind == Value::Kind::kNull
             ? std::numeric_limits<double>::quiet_NaN()
             : line.number(key);
}

StepEvent step_from(Reader& line) {
  StepEvent event;
  event.step = line.integer("step");
  event.epoch = line.integer("epoch");
  event.loss = number_or_nan(line, "loss");
  event.samples_per_s = line.number("samples_per_s", 0.0);
  event.total_steps = line.integer("total_steps", 0);
  event.step_in_epoch = line.integer("step_in_epoch", 0);
  event.steps_in_epoch = line.integer("steps_in_epoch", 0);
  event.samples = line.integer("samples", 0);
  event.time_left_s = line.number("time_left_s", 0.0);
  event.lr = number_or_nan(line, "lr");
  event.skipped = line.boolean("skipped", false);
  return event;
}

EvalEvent eval_from(Reader& line) {
  EvalEvent event;
  event.epoch = line.integer("epoch");
  event.step = line.integer("step", 0);
  event.accuracy = line.number("accuracy");
  event.loss = number_or_nan(line, "loss");
  event.samples = line.integer("samples");
  event.correct = line.integer("correct", 0);
  event.predictions = line.integer("predictions", event.samples);
  if (line.raw("rmse") != nullptr) {
    event.rmse = number_or_nan(line, "rmse");
  }
  return event;
}

DoneEvent done_from(Reader& line) {
  DoneEvent event;
  event.run_dir = line.text("run_dir", "");
  event.steps = line.integer("steps", 0);
  event.samples = line.integer("samples", 0);
  event.train_s = line.number("train_s", 0.0);
  event.accuracy = line.number("accuracy", 0.0);
  event.interrupted = line.boolean("interrupted", false);
  return event;
}

RecoveryEvent recovery_from(Reader& line) {
  return {.method = line.text("method"),
          .cause = line.text("cause"),
          .step = line.count("step", 0),
          .steps_lost = line.count("steps_lost", 0),
          .workers = static_cast<int>(
              std::min<int64_t>(line.count("workers", 0), std::numeric_limits<int>::max()))};
}

class MetricsCollector {
 public:
  explicit MetricsCollector(RunReport& report) : report_(report) {}

  void add(Reader& line) {
    const std::string event = line.text("event");
    if (event == "step") {
      add_step(step_from(line));
    } else if (event == "eval") {
      evals_.add(eval_from(line));
    } else if (event == "note") {
      std::string text = line.text("text");
      compares_times(text) ? comparisons_.push_back(std::move(text)) : add_note(std::move(text));
    } else if (event == "recovery") {
      report_.recoveries.push_back(recovery_from(line));
    } else if (event == "done") {
      report_.done = done_from(line);
    }  // other events, such as checkpoints, are not on the page
  }

  void finish() {
    for (std::string& text : comparisons_) {
      add_note(std::move(text));
    }
    Downsampler<StepEvent>::Result steps = steps_.result();
    report_.steps = std::move(steps.events);
    report_.mean_losses = std::move(steps.means);
    report_.evals = evals_.result().events;
    if (notes_left_out_ > 0) {
      report_.notes.insert(
          report_.notes.begin() + kMaxNotes / 2,
          fmt::format("... {} more in metrics.jsonl ...", format_count(notes_left_out_)));
    }
  }

 private:
  void add_step(const StepEvent& event) {
    steps_.add(event);
    StepCounts& counts = report_.step_counts;
    ++counts.all;
    counts.skipped += event.skipped ? 1 : 0;
    if (!std::isfinite(event.loss) && counts.nonfinite++ == 0) {
      counts.first_nonfinite_step = event.step;
    }
    report_.done.reset();  // the run was taken up again
    comparisons_.clear();
  }

  // Keeps the first and the latest notes, each once: a restarted run repeats them.
  void add_note(std::string text) {
    std::vector<std::string>& notes = report_.notes;
    if (std::ranges::find(notes, text) != notes.end()) {
      return;
    }
    if (notes.size() == kMaxNotes) {
      notes.erase(notes.begin() + kMaxNotes / 2);
      ++notes_left_out_;
    }
    notes.push_back(std::move(text));
  }

  RunReport& report_;
  Downsampler<StepEvent> steps_{&StepEvent::loss, kStepBuckets};
  Downsampler<EvalEvent> evals_{&EvalEvent::accuracy, kEvalBuckets};
  std::vector<std::string> comparisons_;  // the notes of this kind since the last step
  int64_t notes_left_out_ = 0;
};

}  // namespace

void read_metrics(const std::string& path, RunReport& report) {
  MetricsCollector collector(report);
  for_each_metrics_line(path, "remove this line", [&](std::string_view line, bool torn) {
    try {
      const Document document = parse_json(line, path);
      Reader reader(document);
      collector.add(reader);
    } catch (const Error&) {
      if (!torn) {
        throw;
      }
    }
  });
  collector.finish();
}

}  // namespace millrace::internal
