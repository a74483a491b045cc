// The frame and the parts that the pages of runs and of calls share. Arguments are plain text
// unless they are called `html`.
#pragma once

#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "millrace/core/report/report.h"

namespace millrace::internal {

using PageFigures = std::vector<std::pair<std::string, std::string>>;  // names and values

std::string html_element(std::string_view tag, const std::string& text);
std::string html_section(const std::string& heading, const std::string& html);
std::string html_notes(const std::vector<std::string>& notes);  // a section, or nothing

// `report` has the title, and the curves and traces that the page's script draws.
std::string html_page(const RunReport& report, const PageFigures& figures, const std::string& html);

}  // namespace millrace::internal
