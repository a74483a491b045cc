#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <limits>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/rate.h"
#include "millrace/base/text.h"
#include "millrace/core/report/brief.h"
#include "millrace/core/report/internal/escape.h"
#include "millrace/core/report/internal/page.h"
#include "millrace/core/report/internal/stage_rows.h"
#include "millrace/core/report/report.h"
#include "millrace/core/report/short_run.h"

namespace millrace {
namespace {

using internal::escape_markup;
using internal::html_element;
using internal::html_section;
using internal::StageRow;
using internal::TimeUnit;

std::string percent(double fraction) { return fmt::format("{:.2f} %", fraction * 100); }

// Figures of the run, the most asked for first.
internal::PageFigures summary(const RunReport& report) {
  internal::PageFigures figures;
  if (!report.evals.empty()) {
    const EvalEvent& last = report.evals.back();
    if (last.rmse) {
      figures.emplace_back("test RMSE", format_rmse(*last.rmse));
    } else if (last.predictions > 0) {
      figures.emplace_back("accuracy", percent(last.accuracy));
    } else {
      figures.emplace_back("test loss", fmt::format("{:.4g}", last.loss));
    }
  }
  if (!report.steps.empty()) {
    const double last = report.steps.back().loss;
    figures.emplace_back("last loss", std::isnan(last) ? "NaN" : fmt::format("{:.4g}", last));
  }
  // A resumed run's `done` counts only its own steps and time.
  const int64_t own_steps = report.done ? report.done->steps : 0;
  const int64_t steps = report.steps.empty() ? own_steps : report.steps.back().step;
  if (report.done || !report.steps.empty()) {
    figures.emplace_back("steps", format_count(steps));
  }
  if (report.done && own_steps >= steps) {
    figures.emplace_back("wall time", format_seconds(report.done->train_s));
  } else if (report.done && own_steps > 0) {
    figures.emplace_back("wall time after step " + format_count(steps - own_steps),
                         format_seconds(report.done->train_s));
  }
  if (!report.steps.empty() && report.steps.back().samples_per_s > 0) {
    figures.emplace_back("last samples/s", format_rate(report.steps.back().samples_per_s));
  }
  return figures;
}

std::string metric_title(const RunReport& report) {
  if (report.evals.empty()) {
    return "Evaluation";
  }
  return report.evals.back().rmse ? "Root mean squared error" : "Accuracy";
}

std::string evaluations(const RunReport& report) {
  if (report.evals.empty()) {
    return "<p class=\"absent\">No evaluation was made.</p>\n";
  }
  const EvalEvent& last = report.evals.back();
  if (last.rmse) {
    return fmt::format(
        "<p>Last evaluation: {}, in the label's units, after step {} (epoch {}).</p>\n"
        "<div id=\"rmse\" class=\"plot\"></div>\n",
        format_rmse(*last.rmse), format_count(last.step), last.epoch);
  }
  if (last.predictions == 0) {
    return fmt::format(
        "<p class=\"absent\">This model has no accuracy. Last evaluation: loss {:.4g} after step "
        "{} (epoch {}).</p>\n",
        last.loss, format_count(last.step), last.epoch);
  }
  return fmt::format(
      "<p>Last evaluation: {} of {} correct after step {} (epoch {}).</p>\n<div id=\"accuracy\" "
      "class=\"plot\"></div>\n",
      format_count(last.correct), format_count(last.predictions), format_count(last.step),
      last.epoch);
}

std::string loss(const RunReport& report) {
  if (report.steps.empty()) {
    return "<p class=\"absent\">No step was recorded.</p>\n";
  }
  const StepCounts& counts = report.step_counts;
  std::string text;
  if (counts.nonfinite > 0) {
    text += fmt::format(
        "<p class=\"warning\">The loss was NaN or infinite in {}, first in step {}. Vertical lines "
        "mark where.</p>\n",
        counted(counts.nonfinite, "step"), format_count(counts.first_nonfinite_step));
  }
  if (counts.skipped > 0) {
    text += fmt::format("<p class=\"warning\">The update was skipped in {}.</p>\n",
                        counted(counts.skipped, "step"));
  }
  return text + "<div id=\"loss\" class=\"plot\"></div>\n";
}

std::string failures(const RunReport& report) {
  if (report.recoveries.empty()) {
    return "";
  }
  std::string rows;
  int64_t number = 0;
  int64_t steps_lost = 0;
  for (const RecoveryEvent& event : report.recoveries) {
    steps_lost += std::min(event.steps_lost, std::numeric_limits<int64_t>::max() - steps_lost);
    rows += fmt::format(
        "<tr><th>{}</th><td class=\"text\">{}</td>{}<td>{}</td><td>{}</td><td>{}</td></tr>\n",
        ++number, escape_markup(event.cause), html_element("td", event.method),
        format_count(event.step), format_count(event.steps_lost), event.workers);
  }
  return fmt::format(
      "<section>\n<h2>Failures</h2>\n<p>The run recovered from {} and lost {}.</p>\n<div "
      "class=\"wide\"><table class=\"failures\">\n<thead><tr><th>failure</th><th "
      "class=\"text\">cause</th><th>recovery</th><th>continued from step</th><th>steps "
      "lost</th><th>workers</th></tr></thead>\n<tbody>\n{}</tbody>\n</table></div>\n</section>\n",
      counted(number, "failure"), counted(steps_lost, "step"), rows);
}

bool has_events(const std::optional<Trace>& trace) {
  return trace && std::any_of(trace->ranks.begin(), trace->ranks.end(),
                              [](const RankTrace& rank) { return !rank.events.empty(); });
}

std::string timeline(const RunReport& report) {
  const bool predicted = has_events(report.predicted);
  const bool measured = has_events(report.measured);
  if (!predicted && !measured) {
    return "<p class=\"absent\">No actions were recorded.</p>\n";
  }
  std::string text;
  if (!predicted || !measured) {
    text = fmt::format("<p class=\"absent\">There is no {} trace.</p>\n",
                       predicted ? "measured" : "predicted");
  }
  return text + "<div id=\"timeline\"></div>\n";
}

// One side's cells of a stage: compute, communicate, synchronise, wait, update, busy.
std::string time_cells(const std::optional<StageTimes>& times, TimeUnit unit, bool synchronises) {
  std::string text;
  const StageTimes shown = times.value_or(StageTimes());
  std::vector<double> columns_s = {shown.compute_s, shown.communicate_s};
  if (synchronises) {
    columns_s.push_back(shown.synchronise_s);
  }
  columns_s.insert(columns_s.end(), {shown.wait_s, shown.update_s, internal::busy_s(shown)});
  for (double seconds : columns_s) {
    text += html_element("td", times ? internal::in_unit(seconds, unit) : "-");
  }
  return text;
}

std::string predicted_step_text(const Trace& predicted) {
  const std::string range = describe_step_range(predicted);
  return format_seconds(predicted.step_s) + (range.empty() ? "" : " (range " + range + ")");
}

std::string measured_step_text(const Trace& measured) {
  return has_too_few_steps(measured) ? kTooFewSteps : format_seconds(measured.step_s);
}

// Such a run is neither planned nor timed.
bool trained_in_python(const RunReport& report) {
  return !report.explanation.empty() && !has_events(report.measured);
}

// Two rows for each stage: predicted above measured.
std::string stages(const RunReport& report) {
  if (trained_in_python(report)) {
    return "<p class=\"absent\">Stages are not timed when Python calls the model.</p>\n";
  }
  const Trace* predicted = report.predicted ? &*report.predicted : nullptr;
  const Trace* measured = report.measured ? &*report.measured : nullptr;
  const std::vector<StageRow> rows = internal::stage_rows(report.plan, predicted, measured);
  if (rows.empty()) {
    return "<p class=\"absent\">No stage is known.</p>\n";
  }
  const TimeUnit unit = internal::unit_for(rows);
  const bool synchronises = internal::any_synchronised(rows);
  std::string text = fmt::format(
      "<div class=\"wide\"><table class=\"stages\">\n<thead><tr><th>stage</th><th>layers</th>"
      "<th>ranks</th><th>{} per step</th><th>compute</th><th>communicate</th>{}"
      "<th>wait</th><th>update</th><th>busy</th><th>difference</th></tr></thead>\n",
      unit.name, synchronises ? "<th>synchronise</th>" : "");
  for (const StageRow& row : rows) {
    const std::string difference = row.predicted && row.measured
                                       ? internal::difference(internal::busy_s(*row.predicted),
                                                              internal::busy_s(*row.measured))
                                       : "-";
    text += fmt::format(
        "<tbody>\n<tr><th rowspan=\"2\">{}</th><td rowspan=\"2\">{}</td><td "
        "rowspan=\"2\">{}</td><th>predicted</th>{}<td></td></tr>\n<tr><th>measured</th>{}{}</tr>\n"
        "</tbody>\n",
        internal::stage_numbers(row.stages), row.layers.size(),
        internal::rank_ranges(row.ranks, 24), time_cells(row.predicted, unit, synchronises),
        time_cells(row.measured, unit, synchronises), html_element("td", difference));
  }
  if (predicted != nullptr || measured != nullptr) {
    text += fmt::format(
        "<tfoot>\n<tr><th rowspan=\"2\" colspan=\"3\">whole step</th><th>predicted</th><td "
        "colspan=\"{0}\">{1}</td><td></td></tr>\n<tr><th>measured</th><td "
        "colspan=\"{0}\">{2}</td><td>{3}</td></tr>\n</tfoot>\n",
        synchronises ? 6 : 5, predicted != nullptr ? predicted_step_text(*predicted) : "-",
        measured != nullptr ? measured_step_text(*measured) : "-",
        predicted != nullptr && measured != nullptr && !has_too_few_steps(*measured)
            ? escape_markup(internal::difference(predicted->step_s, measured->step_s))
            : "-");
  }
  return text + fmt::format(
                    "</table></div>\n<p class=\"aside\">A stage's times are means over all steps, "
                    "including the "
                    "first, and the whole step is a median. {}Busy is everything except wait. The "
                    "difference compares busy times; in the last "
                    "row it compares whole steps.</p>\n",
                    synchronises ? "Replicas are averaged. Synchronise is their time spent waiting "
                                   "in reductions and updates, and wait is all other waiting. "
                                 : "");
}

// "conv1 to pool2 (5 layers)".
std::string layer_words(const std::vector<std::string>& layers) {
  if (layers.size() <= 1) {
    return layers.empty() ? "no layers" : layers.front();
  }
  return fmt::format("{} to {} ({} layers)", layers.front(), layers.back(), layers.size());
}

// Largest predicted memory among a stage's ranks; empty when the plan predicts none.
std::string memory_words(const Plan& plan, const PlanStage& stage) {
  int64_t most = 0;
  for (int rank : stage.ranks) {
    if (rank >= 0 && static_cast<std::size_t>(rank) < plan.memory.size()) {
      most = std::max(most, plan.memory[static_cast<std::size_t>(rank)].total_while_saving());
    }
  }
  return most == 0 ? "" : ", predicted memory per rank " + format_bytes(static_cast<double>(most));
}

std::string plan_words(const Plan& plan) {
  if (plan.stages.empty()) {
    return "<p class=\"absent\">There is no plan.</p>\n";
  }
  std::string text = fmt::format(
      "<p>Planner <b>{}</b> cut the model into {} stage{} for {} worker{}. Schedule <b>{}</b> with "
      "{} microbatch{} per step, exchange rule <b>{}</b>.</p>\n<ol class=\"plan\" start=\"0\">\n",
      escape_markup(plan.planner), plan.num_stages(), plan.num_stages() == 1 ? "" : "s",
      plan.workers, plan.workers == 1 ? "" : "s", escape_markup(plan.schedule), plan.microbatches,
      plan.microbatches == 1 ? "" : "es", escape_markup(plan.rule));
  for (const PlanStage& stage : plan.stages) {
    text += html_element("li", fmt::format("{} on rank{} {}{}", layer_words(stage.layers),
                                           stage.ranks.size() == 1 ? "" : "s",
                                           internal::rank_ranges(stage.ranks, 60),
                                           memory_words(plan, stage))) +
            "\n";
  }
  text += "</ol>\n";
  if (const std::vector<int> idle = internal::idle_ranks(plan); !idle.empty()) {
    text += fmt::format("<p>Left idle: rank{} {}.</p>\n", idle.size() == 1 ? "" : "s",
                        internal::rank_ranges(idle, 60));
  }
  return text;
}

std::string plan_section(const RunReport& report) {
  const std::string tables =
      report.plan_text.empty() ? "" : html_element("pre", report.plan_text) + "\n";
  return (trained_in_python(report) ? "" : plan_words(report.plan) + tables) +
         (report.explanation.empty() ? "" : html_element("pre", report.explanation) + "\n");
}

std::string notes(const RunReport& report) {
  std::vector<std::string> all = report.notes;
  if (report.done && report.done->interrupted) {
    all.emplace_back("The run was interrupted; it can be resumed.");
  }
  return internal::html_notes(all);
}

std::string config(const RunReport& report) {
  if (report.config_toml.empty()) {
    return "<p class=\"absent\">The configuration was not recorded.</p>\n";
  }
  return "<p class=\"aside\">The effective configuration, including defaults.</p>\n" +
         html_element("pre", report.config_toml) + "\n";
}

}  // namespace

std::string report_html(const RunReport& report) {
  return internal::html_page(report, summary(report),
                             notes(report) + failures(report) + "<div class=\"pair\">\n" +
                                 html_section("Loss", loss(report)) +
                                 html_section(metric_title(report), evaluations(report)) +
                                 "</div>\n" + html_section("Timeline", timeline(report)) +
                                 html_section("Stages", stages(report)) +
                                 html_section("Plan", plan_section(report)) +
                                 html_section("Configuration", config(report)));
}

}  // namespace millrace
