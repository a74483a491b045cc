#include "millrace/api/internal/run_records.h"

#include <fmt/format.h>

#include <cmath>
#include <exception>
#include <filesystem>
#include <string_view>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/core/report/brief.h"
#include "millrace/core/report/comparisons.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/core/report/short_run.h"
#include "millrace/planning/config/command_hooks.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace::internal {
namespace {

namespace fs = std::filesystem;

// A measured time that differs from its prediction by more than this fraction is reported.
constexpr double kReportedDifference = 0.2;

bool has_steady_time(const TrainResult& result) {
  return !has_too_few_steps(result.measured) &&
         is_long_enough_to_compare(result.done.steps, result.measured.step_s);
}

// Advice if the prediction was far off; else empty.
std::string prediction_advice(const ResolvedRun& run, const TrainResult& result) {
  const Trace& measured = result.measured;
  const auto difference = [&run](double step_s) { return step_s / run.predicted.step_s - 1; };
  if (run.predicted.step_s <= 0 || !has_steady_time(result) ||
      std::abs(difference(measured.step_s)) <= kReportedDifference) {
    return "";
  }
  const std::string text =
      fmt::format("the step took {:+.0f}% {}", 100 * difference(measured.step_s), kStepComparison);
  const double quiet_s = contention_free_step_s(measured, run.plan.rule, &run.cluster);
  if (quiet_s <= 0) {
    return text +
           ": other work may be using this machine, or did during profiling; --fresh profiles "
           "again";
  }
  if (measured.step_s > run.predicted.step_s &&
      std::abs(difference(quiet_s)) <= kReportedDifference) {
    return fmt::format(
        "{}; the contention-free estimate is {} ({:+.0f}%), so other work is using this machine",
        text, format_seconds(quiet_s), 100 * difference(quiet_s));
  }
  return fmt::format(
      "{}, and its contention-free estimate {:+.0f}%: the profile was taken under other "
      "conditions; "
      "--fresh profiles again",
      text, 100 * difference(quiet_s));
}

// A caller that passes its own batches has no command line. Any other may be millrace.train().
std::string for_caller(const ResolvedRun& run, std::string advice) {
  constexpr std::string_view kFlag = "--fresh";
  if (const std::size_t at = advice.find(kFlag); at != std::string::npos) {
    advice.replace(at, kFlag.size(),
                   run.workload->streamed ? "an empty folder as MILLRACE_CACHE"
                                          : "--fresh (in Python, fresh=True)");
  }
  return advice;
}

std::string resume_advice(const ResolvedRun& run, const std::string& run_dir) {
  if (run.workload->streamed) {
    return "continue with resume=" + to_json(Value::of(run_dir), -1);
  }
  const std::string folder = path_argument(run_dir);
  return fmt::format(
      "resume with `{}`{}",
      shell_command(
          {"millrace", "train", (fs::path(folder) / kConfigFile).string(), "--resume", folder}),
      run.reductions == nullptr
          ? ""
          : "\nthat command uses one process; add the same --processes, --hosts or launcher");
}

// `page`: the report; empty if it was not written.
std::string describe_result(const ResolvedRun& run, const TrainResult& result,
                            const std::string& page) {
  const DoneEvent& done = result.done;
  std::string text =
      fmt::format("trained   {} in {}", counted(done.steps, "step"), format_seconds(done.train_s));
  if (run.predicted.step_s > 0 && has_steady_time(result)) {
    text += fmt::format("; {} per step, {:+.0f}% against the prediction",
                        format_seconds(result.measured.step_s),
                        100 * (result.measured.step_s / run.predicted.step_s - 1));
  }
  if (done.interrupted) {
    text += "\ninterrupted: drained and saved; " + resume_advice(run, done.run_dir);
  } else if (result.evaluation) {
    text += "\nresult    " + evaluation_figures(*result.evaluation);
  }
  return text + (page.empty() ? "\nsaved in  " + done.run_dir : "\nreport    " + page);
}

}  // namespace

void announce_plan(const ResolvedRun& run, int num_processes, const Callback& callback) {
  if (!run.is_planned) {
    return;
  }
  callback.on_summary(describe(run));
  std::string text;
  for (const std::string& note : run.important_notes) {
    text += note_lines(note) + "\n";
  }
  callback.on_brief(text + describe_briefly(run, num_processes));
}

void write_run_inputs(const std::string& dir, const ResolvedRun& run,
                      const TrainerOptions& options) {
  const auto write = [&dir](const char* file, const Value& value) {
    write_file_atomically(dir + "/" + file, to_json(value) + "\n");
  };
  write_file_atomically(dir + "/" + kConfigFile, to_toml(to_value(run.config)));
  write(kPlanFile, to_value(run.plan));
  if (!run.is_planned) {
    for (const char* outdated : {kPredictionFile, kPlanTextFile}) {
      std::error_code ignored;
      fs::remove(dir + "/" + outdated, ignored);
    }
    return;
  }
  write(kProfileFile, to_value(run.profile));
  write(kClusterFile, to_value(run.cluster));
  write_file_atomically(dir + "/" + kPlanTextFile,
                        options.reword ? options.reword(describe(run)) : describe(run));
  write_prediction(dir, run.predicted.trace);
}

void write_counters(World& world, const std::string& dir, const Callback& callback) {
  const Value counters = gather_counters(world, kPatienceS);
  try {
    if (world.leads()) {
      write_file_atomically(dir + "/" + kCountersFile, to_json(counters) + "\n");
    }
  } catch (const std::exception& error) {
    callback.on_note(fmt::format("warning: the counters were not written: {}", error.what()));
  }
}

void finish_run(const ResolvedRun& run, const TrainResult& result, const Callback& callback) {
  const DoneEvent& done = result.done;
  // The checkpoint is complete, so what fails from here on does not fail the run.
  const auto attempt = [&callback](const char* what, const auto& write) {
    try {
      write();
    } catch (const std::exception& error) {
      callback.on_note(fmt::format("warning: the {} was not written: {}", what, error.what()));
    }
  };
  const std::string trace_file = done.run_dir + "/" + kTraceFile;
  if (done.steps > 0 || !fs::exists(trace_file)) {
    attempt("trace",
            [&] { write_file_atomically(trace_file, to_json(to_value(result.measured)) + "\n"); });
  }
  if (const std::string advice = prediction_advice(run, result); !advice.empty()) {
    callback.on_detail(for_caller(run, advice));
    for (const std::string& warning :
         stage_warnings(run.plan, run.predicted.trace, result.measured, kReportedDifference)) {
      callback.on_detail(for_caller(run, warning));
    }
  }
  callback.on_done(done);
  std::string page;  // reads the line that on_done logged
  attempt("report", [&] { page = write_report(done.run_dir); });

  const std::string text = describe_result(run, result, page);
  callback.on_summary(run.is_planned ? stage_table(run.plan, run.predicted.trace, result.measured) +
                                           "\n" + text
                                     : text);
  callback.on_brief(text);
}

void compare_first_steps(const ResolvedRun& run, const Trace& measured, int64_t first, int64_t last,
                         const Callback& callback) {
  callback.on_summary(fmt::format("steps {} to {} beside their prediction:\n{}", first, last,
                                  stage_table(run.plan, run.predicted.trace, measured)));
  if (!is_long_enough_to_compare(last - first + 1, measured.step_s)) {
    return;
  }
  for (const std::string& warning :
       stage_warnings(run.plan, run.predicted.trace, measured, kReportedDifference)) {
    callback.on_detail(
        fmt::format("warning: in steps {} to {}, {}", first, last, for_caller(run, warning)));
  }
}

}  // namespace millrace::internal
