#include "millrace/api/internal/run_records.h"

#include <fmt/format.h>

#include <cmath>
#include <exception>
#include <filesystem>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/config/parse.h"
#include "millrace/replay/undisturbed.h"
#include "millrace/report/run_folder.h"
#include "millrace/report/short_run.h"

namespace millrace::internal {
namespace {

namespace fs = std::filesystem;

// A measured time that differs from its prediction by more than this fraction is reported.
constexpr double kReportedDifference = 0.2;

// 0 if the trace does not allow the estimate, which is no reason to fail a finished run.
double contention_free_step_s(const ResolvedRun& run, const Trace& measured) {
  try {
    return undisturbed_step_s(measured, run.plan.rule, &run.cluster);
  } catch (const Error&) {
    return 0;
  }
}

// Advice if the prediction was far off; else empty.
std::string prediction_advice(const ResolvedRun& run, const Trace& measured) {
  const auto difference = [&run](double step_s) { return step_s / run.predicted.step_s - 1; };
  if (measured.step_s <= 0 || run.predicted.step_s <= 0 || has_too_few_steps(measured) ||
      std::abs(difference(measured.step_s)) <= kReportedDifference) {
    return "";
  }
  const std::string text = fmt::format("the step took {:+.0f}% against its prediction",
                                       100 * difference(measured.step_s));
  const double quiet_s = contention_free_step_s(run, measured);
  if (quiet_s <= 0) {
    return text +
           ": other work may be using this machine, or did during profiling; --fresh profiles "
           "again\n";
  }
  if (measured.step_s > run.predicted.step_s &&
      std::abs(difference(quiet_s)) <= kReportedDifference) {
    return fmt::format(
        "{}; the contention-free estimate is {} ({:+.0f}%), so other work is using this machine\n",
        text, format_seconds(quiet_s), 100 * difference(quiet_s));
  }
  return fmt::format(
      "{}, and its contention-free estimate {:+.0f}%: the profile was taken under other "
      "conditions; "
      "--fresh profiles again\n",
      text, 100 * difference(quiet_s));
}

}  // namespace

void write_run_inputs(const std::string& dir, const ResolvedRun& run) {
  const auto write = [&dir](const char* file, const Value& value) {
    write_file_atomically(dir + "/" + file, to_json(value) + "\n");
  };
  write_file_atomically(dir + "/" + kConfigFile, to_toml(to_value(run.config)));
  write(kProfileFile, to_value(run.profile));
  write(kClusterFile, to_value(run.cluster));
  write(kPlanFile, to_value(run.plan));
  write_prediction(dir, run.predicted.trace);
}

void finish_run(const ResolvedRun& run, const TrainResult& result, const Callback& callback,
                bool has_external_model) {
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
  if (has_external_model) {  // it describes the placeholder
    std::error_code ignored;
    fs::remove(done.run_dir + "/" + kPredictionFile, ignored);
  }
  callback.on_done(done);
  std::string page;  // reads the line that on_done logged
  attempt("report",
          [&] { page = fmt::format("; open {} in a browser", write_report(done.run_dir)); });

  std::string text = has_external_model
                         ? ""
                         : stage_table(run.plan, run.predicted.trace, result.measured) + "\n" +
                               prediction_advice(run, result.measured);
  if (done.interrupted && run.workload->streamed) {
    text += fmt::format("interrupted: drained and saved; continue with resume={}",
                        in_quotes(done.run_dir));
  } else if (done.interrupted) {
    text +=
        fmt::format("interrupted: drained and saved; resume with `millrace train {} --resume {}`",
                    (fs::path(done.run_dir) / kConfigFile).string(), done.run_dir);
  } else {
    text += fmt::format("{} in {}", counted(done.steps, "step"), format_seconds(done.train_s));
    if (result.evaluation && result.evaluation->predictions > 0) {
      text += fmt::format(", test accuracy {:.2f}%", 100 * done.accuracy);
    }
  }
  callback.on_summary(fmt::format("{}\nrun folder {}{}", text, done.run_dir, page));
}

void compare_first_steps(const ResolvedRun& run, const Trace& measured, int64_t first, int64_t last,
                         const Callback& callback) {
  callback.on_summary(fmt::format("steps {} to {} beside their prediction:\n{}", first, last,
                                  stage_table(run.plan, run.predicted.trace, measured)));
  for (const std::string& warning :
       stage_warnings(run.plan, run.predicted.trace, measured, kReportedDifference)) {
    callback.on_note("warning: " + warning);
  }
}

}  // namespace millrace::internal
