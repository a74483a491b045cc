#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/core/report/internal/stage_rows.h"
#include "millrace/core/report/report.h"
#include "millrace/core/report/short_run.h"

namespace millrace {
namespace {

using internal::StageRow;
using internal::TimeUnit;
using Cells = std::vector<std::string>;

constexpr std::size_t kNumPlanColumns = 3;
// The columns of one side. A table of stages that never wait for replicas has no such column, so
// that it fits a terminal; one that has it makes room by shorter titles.
Cells time_columns(bool synchronised) {
  return synchronised ? Cells{"comp", "comm", "sync", "wait", "upd", "busy"}
                      : Cells{"compute", "comm", "wait", "update", "busy"};
}

void add_table_times(Cells& cells, const std::optional<StageTimes>& times, TimeUnit unit,
                     bool synchronised) {
  if (!times) {
    cells.insert(cells.end(), time_columns(synchronised).size(), "-");
    return;
  }
  std::vector<double> columns_s = {times->compute_s, times->communicate_s};
  if (synchronised) {
    columns_s.push_back(times->synchronise_s);
  }
  columns_s.insert(columns_s.end(), {times->wait_s, times->update_s, internal::busy_s(*times)});
  for (const double seconds : columns_s) {
    cells.push_back(internal::in_unit(seconds, unit));
  }
}

// Right-aligned columns; those that begin a group stand two blanks off, the others one.
std::string lay_out(const std::vector<Cells>& lines, const std::vector<std::string>& groups,
                    std::size_t num_time_columns) {
  std::vector<std::size_t> widths(lines.front().size(), 0);
  for (const Cells& cells : lines) {
    for (std::size_t c = 0; c < cells.size(); ++c) {
      widths[c] = std::max(widths[c], cells[c].size());
    }
  }
  const auto gap_before = [num_time_columns](std::size_t c) -> std::size_t {
    const bool begins_group = c >= kNumPlanColumns && (c - kNumPlanColumns) % num_time_columns == 0;
    return c == 0 ? 0 : begins_group ? 2 : 1;
  };

  // The groups' titles, each centred between dashes over its columns.
  std::string text;
  std::size_t c = 0;
  for (; c < kNumPlanColumns; ++c) {
    text.append(gap_before(c) + widths[c], ' ');
  }
  for (const std::string& group : groups) {
    std::size_t width = 0;
    text.append(gap_before(c), ' ');
    for (std::size_t i = 0; i < num_time_columns; ++i, ++c) {
      width += widths[c] + (i == 0 ? 0 : gap_before(c));
    }
    text += fmt::format("{:-^{}}", " " + group + " ", width);
  }
  text = groups.empty() ? "" : text + "\n";

  for (const Cells& cells : lines) {
    for (std::size_t i = 0; i < cells.size(); ++i) {
      text.append(gap_before(i), ' ');
      text += fmt::format("{:>{}}", cells[i], widths[i]);
    }
    text += '\n';
  }
  return text;
}

std::string step_row(const Trace* predicted, const Trace* measured) {
  Cells parts;
  if (predicted != nullptr) {
    parts.push_back("predicted " + format_seconds(predicted->step_s));
  }
  const bool too_short = measured != nullptr && has_too_few_steps(*measured);
  if (measured != nullptr) {
    parts.push_back(too_short ? kTooFewSteps : "measured " + format_seconds(measured->step_s));
  }
  std::string text = "step: " + join(parts, ", ");
  if (parts.size() == 2 && !too_short) {
    text += ", difference " + internal::difference(predicted->step_s, measured->step_s);
  }
  return text + "\n";
}

}  // namespace

std::string stage_table(const Plan& plan, const Trace& predicted, const Trace& measured) {
  const Trace* left = predicted.ranks.empty() ? nullptr : &predicted;
  const Trace* right = measured.ranks.empty() ? nullptr : &measured;
  const std::vector<StageRow> rows = internal::stage_rows(plan, left, right);
  const TimeUnit unit = internal::unit_for(rows);
  const bool synchronised = internal::any_synchronised(rows);
  const Cells columns = time_columns(synchronised);

  std::vector<std::string> groups;
  Cells header = {"stage", "layers", "ranks"};
  const auto add_group = [&](const char* name) {
    groups.push_back(fmt::format("{}, {} per step", name, unit.name));
    header.insert(header.end(), columns.begin(), columns.end());
  };
  if (left != nullptr) {
    add_group("predicted");
  }
  if (right != nullptr) {
    add_group("measured");
  }
  if (groups.size() == 2) {
    header.emplace_back("diff");
  }

  std::vector<Cells> lines = {header};
  for (const StageRow& row : rows) {
    Cells cells = {internal::stage_ranges(row.stages, 9), fmt::format("{}", row.layers.size()),
                   internal::rank_ranges(row.ranks, 9)};
    if (left != nullptr) {
      add_table_times(cells, row.predicted, unit, synchronised);
    }
    if (right != nullptr) {
      add_table_times(cells, row.measured, unit, synchronised);
    }
    if (groups.size() == 2) {
      cells.push_back(row.predicted && row.measured
                          ? internal::difference(internal::busy_s(*row.predicted),
                                                 internal::busy_s(*row.measured))
                          : "-");
    }
    lines.push_back(std::move(cells));
  }

  std::string text = lay_out(lines, groups, columns.size());
  if (const std::vector<int> idle = internal::idle_ranks(plan); !idle.empty()) {
    text += fmt::format("idle: {}\n", internal::rank_ranges(idle, 60));
  }
  if (!groups.empty()) {
    text += step_row(left, right);
  }
  if (const std::string range = describe_step_range(predicted); !range.empty()) {
    text += fmt::format("predicted range: {}\n", range);
  }
  return text;
}

}  // namespace millrace
