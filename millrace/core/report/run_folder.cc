#include "millrace/core/report/run_folder.h"

#include <algorithm>
#include <filesystem>
#include <optional>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/core/report/internal/read_metrics.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

std::string path_of(const std::string& run_dir, const char* file) {
  return (fs::path(run_dir) / file).string();
}

std::optional<Trace> read_trace(const std::string& path) {
  if (!fs::exists(path)) {
    return std::nullopt;
  }
  return trace_from(read_document(path));
}

// The earliest start of an event that does not fit in a trace file; nothing if all fit.
std::optional<double> first_dropped_start_s(const Trace& trace) {
  std::vector<double> starts_s;
  for (const RankTrace& rank : trace.ranks) {
    for (const std::vector<TraceEvent>* events : {&rank.events, &rank.beside}) {
      for (const TraceEvent& event : *events) {
        starts_s.push_back(event.start_s);
      }
    }
  }
  if (starts_s.size() <= kMaxTraceEvents) {
    return std::nullopt;
  }
  std::ranges::nth_element(starts_s, starts_s.begin() + std::ptrdiff_t{kMaxTraceEvents});
  return starts_s[kMaxTraceEvents];
}

Trace with_earliest_events(Trace trace) {
  if (const std::optional<double> end_s = first_dropped_start_s(trace)) {
    const auto is_late = [&end_s](const TraceEvent& event) { return event.start_s >= *end_s; };
    trace.complete = false;
    for (RankTrace& rank : trace.ranks) {
      std::erase_if(rank.events, is_late);
      std::erase_if(rank.beside, is_late);
    }
  }
  return trace;
}

}  // namespace

RunReport read_run_without_metrics(const std::string& run_dir) {
  if (!fs::is_directory(run_dir)) {
    throw Error(ErrorCode::kBadFile, "expected the folder of a run, found no such folder")
        .in_file(run_dir);
  }
  for (const char* file : {kConfigFile, kPlanFile}) {
    if (!fs::exists(fs::path(run_dir) / file)) {
      throw Error(ErrorCode::kBadFile,
                  std::string("expected the folder of a run, but it holds no ") + file)
          .in_file(run_dir);
    }
  }
  RunReport report;
  report.config_toml = read_file(path_of(run_dir, kConfigFile));
  const Document config = parse_toml(report.config_toml, path_of(run_dir, kConfigFile));
  report.title = Reader(config).text("name", fs::path(run_dir).lexically_normal().stem().string());
  report.plan = plan_from(read_document(path_of(run_dir, kPlanFile)));
  report.predicted = read_trace(path_of(run_dir, kPredictionFile));
  report.measured = read_trace(path_of(run_dir, kTraceFile));
  if (const std::string file = path_of(run_dir, kPlanTextFile); fs::exists(file)) {
    report.plan_text = read_file(file);
  }
  if (const std::string file = path_of(run_dir, "explanation.txt"); fs::exists(file)) {
    report.explanation = read_file(file);
  }
  return report;
}

RunReport read_run(const std::string& run_dir) {
  RunReport report = read_run_without_metrics(run_dir);
  const std::string metrics = path_of(run_dir, kMetricsFile);
  if (fs::exists(metrics)) {
    internal::read_metrics(metrics, report);
  }
  return report;
}

void write_prediction(const std::string& run_dir, const Trace& predicted) {
  write_file_atomically(path_of(run_dir, kPredictionFile),
                        to_json(to_value(with_earliest_events(predicted))) + "\n");
}

void write_perfetto(const std::string& run_dir, const RunReport& report) {
  std::vector<const Trace*> traces;
  for (const std::optional<Trace>* trace : {&report.predicted, &report.measured}) {
    if (*trace) {
      traces.push_back(&**trace);
    }
  }
  if (!traces.empty()) {
    write_file_atomically(path_of(run_dir, kPerfettoFile), perfetto_json(traces));
  }
}

std::string write_report(const std::string& run_dir, const RunReport& report) {
  write_perfetto(run_dir, report);
  std::string page = path_of(run_dir, kReportFile);
  write_file_atomically(page, report_html(report));
  return page;
}

std::string write_report(const std::string& run_dir) {
  return write_report(run_dir, read_run(run_dir));
}

}  // namespace millrace
