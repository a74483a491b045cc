#include "millrace/core/report/internal/page.h"

#include <fmt/format.h>

#include "millrace/core/report/internal/assets.h"
#include "millrace/core/report/internal/escape.h"
#include "millrace/core/report/internal/page_data.h"
#include "millrace/core/report/internal/template.h"

namespace millrace::internal {

std::string html_element(std::string_view tag, const std::string& text) {
  return fmt::format("<{0}>{1}</{0}>", tag, escape_markup(text));
}

std::string html_section(const std::string& heading, const std::string& html) {
  return fmt::format("<section>\n{}\n{}</section>\n", html_element("h2", heading), html);
}

std::string html_notes(const std::vector<std::string>& notes) {
  std::string items;
  for (const std::string& note : notes) {
    items += html_element("li", note) + "\n";
  }
  return items.empty() ? "" : html_section("Notes", "<ul>\n" + items + "</ul>\n");
}

std::string html_page(const RunReport& report, const PageFigures& figures,
                      const std::string& html) {
  constexpr std::size_t kMostTimelineEvents = 24000;  // of each trace; some 50 bytes each
  std::string summary;
  for (const auto& [name, value] : figures) {
    summary +=
        fmt::format("<div>{}{}</div>\n", html_element("dt", name), html_element("dd", value));
  }
  return fill(kPageTemplate,
              {{"title", escape_markup(report.title.empty() ? "untitled run" : report.title)},
               {"plot_style", std::string(kPlotStyle)},
               {"style", std::string(kPageStyle)},
               {"summary", summary.empty() ? "" : "<dl class=\"figures\">\n" + summary + "</dl>\n"},
               {"sections", html},
               {"data", page_data(report, kMostTimelineEvents)},
               {"plot_licence", std::string(kPlotLicence)},
               {"plot_script", std::string(kPlotScript)},
               {"timeline_script", std::string(kTimelineScript)},
               {"script", std::string(kPageScript)}});
}

}  // namespace millrace::internal
