#include "millrace/core/report/call_report.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/text.h"
#include "millrace/core/report/internal/page.h"
#include "millrace/core/report/internal/stage_rows.h"

namespace millrace {
namespace {

// A row's times add up to the time per call.
std::string rank_times_table(const Trace& trace) {
  using internal::html_element;
  const internal::TimeUnit unit = internal::unit_for(trace.step_s);
  const bool has_hosts =
      std::ranges::any_of(trace.ranks, [](const RankTrace& rank) { return !rank.host.empty(); });
  std::string rows;
  for (const RankTrace& rank : trace.ranks) {
    rows += "<tr>" + (has_hosts ? html_element("td", rank.host) : "") +
            html_element("th", std::to_string(rank.rank)) +
            html_element("td", internal::stage_ranges(rank.stages, 24));
    double idle_s = trace.step_s;
    for (const double total_s : {rank.compute_s, rank.communicate_s, rank.wait_s}) {
      const double mean_s = total_s / static_cast<double>(trace.num_steps);
      rows += html_element("td", internal::in_unit(mean_s, unit));
      idle_s -= mean_s;
    }
    rows += html_element("td", internal::in_unit(std::max(idle_s, 0.0), unit)) + "</tr>\n";
  }
  return fmt::format(
      "<div class=\"wide\"><table class=\"ranks\">\n<thead><tr>{}<th>rank</th><th>stages</th>"
      "<th>compute</th><th>communicate</th><th>wait</th><th>idle</th></tr></thead>\n<tbody>\n{}"
      "</tbody>\n</table></div>\n<p class=\"aside\">Mean {} per call. A rank waits for another "
      "stage, a link or streamed weights. It is idle while the script runs, and after its own last "
      "pass.</p>\n",
      has_hosts ? "<th>host</th>" : "", rows, unit.name);
}

}  // namespace

std::string call_report_html(const CallReport& report) {
  using internal::html_section;
  const Trace& trace = report.measured;
  internal::PageFigures figures;
  std::string sections = internal::html_notes(report.notes);
  if (trace.num_steps > 0) {
    figures = {{"time per call", format_seconds(trace.step_s)},
               {"in the workers' passes", format_seconds(report.passes_s)},
               {"in the script", format_seconds(std::max(trace.step_s - report.passes_s, 0.0))},
               {"calls measured", format_count(trace.num_steps)}};
    sections += html_section("Timeline",
                             "<div id=\"timeline\"></div>\n<p class=\"aside\">The last calls. "
                             "Where all lanes are empty, "
                             "the script runs: its data, loss and optimizer, and any part of the "
                             "model in Python.</p>\n");
    sections += html_section("Workers", rank_times_table(trace));
  } else {
    sections += html_section("Timeline", "<p class=\"absent\">No pass was recorded.</p>\n");
  }
  sections +=
      html_section("Plan", "<div class=\"wrapped\">" +
                               internal::html_element("pre", report.explanation) + "</div>\n");
  if (!report.conclusion.empty()) {
    sections += html_section("Conclusion", internal::html_element("p", report.conclusion) + "\n");
  }
  RunReport drawn;
  drawn.title = report.title;
  drawn.measured = trace;
  return internal::html_page(drawn, figures, sections);
}

}  // namespace millrace
