#include "millrace/core/report/brief.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "millrace/base/rate.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

std::string format_time_left(double seconds) {
  const int64_t whole = std::llround(seconds);
  return whole >= 3600 ? fmt::format("{}:{:02}:{:02}", whole / 3600, whole / 60 % 60, whole % 60)
                       : fmt::format("{}:{:02}", whole / 60, whole % 60);
}

// The end of the word at `begin`. Quoted text belongs to its word, and a value to its flag.
std::size_t end_of_word(std::string_view text, std::size_t begin) {
  bool needs_value = text.substr(begin).starts_with("--");
  for (std::size_t i = begin; i < text.size(); ++i) {
    const char c = text[i];
    if (c == '`' || c == '"' || (c == '\'' && (i == begin || text[i - 1] == ' '))) {
      const std::size_t closing = text.find(c, i + 1);
      i = closing == std::string_view::npos ? i : closing;
    } else if (c == ' ' && !std::exchange(needs_value, false)) {
      return i;
    }
  }
  return text.size();
}

// The length of the first line. It ends with a clause if that fills half of it.
std::size_t first_line_length(std::string_view text, std::size_t width) {
  if (text.size() <= width) {
    return text.size();
  }
  std::size_t words = end_of_word(text, 0);
  std::size_t clauses = 0;
  for (std::size_t end = words; end <= width; end = end_of_word(text, end + 1)) {
    words = end;
    if (end > width / 2 && (text[end - 1] == ';' || text[end - 1] == ':' || text[end - 1] == ',')) {
      clauses = end;
    }
  }
  return clauses > 0 ? clauses : words;
}

}  // namespace

std::string note_lines(std::string_view text) {
  constexpr std::size_t kLineColumns = 100;
  const std::string label = text.starts_with("warning: ") ? "warning: " : "note: ";
  if (text.starts_with(label)) {
    text.remove_prefix(label.size());
  }
  std::vector<std::string> lines;
  while (!text.empty()) {
    std::string line = lines.empty() ? label : label + "  ";
    const std::size_t length =
        first_line_length(text.substr(0, text.find('\n')), kLineColumns - line.size());
    lines.push_back(line.append(text.substr(0, length)));
    text.remove_prefix(std::min(length + 1, text.size()));
  }
  return join(lines, "\n");
}

std::string progress_bar(const StepEvent& event) {
  if (event.total_steps <= 0) {
    return fmt::format("epoch {} step {}  {}", event.epoch + 1, event.step, step_figures(event));
  }
  const int64_t done = std::clamp<int64_t>(100 * event.step / event.total_steps, 0, 100);
  return fmt::format("epoch {} [{:.<10}] {:3}%  {}", event.epoch + 1,
                     std::string(static_cast<std::size_t>(done / 10), '#'), done,
                     step_figures(event));
}

std::string step_figures(const StepEvent& event) {
  std::string text = fmt::format("loss {:.4f}", event.loss);
  if (event.samples_per_s > 0) {
    text += fmt::format("  {} samples/s", format_rate(event.samples_per_s));
    if (event.step < event.total_steps) {
      text += fmt::format("  {} left", format_time_left(event.time_left_s));
    }
  }
  return event.skipped ? text + "  update skipped" : text;
}

std::string main_figure(const EvalEvent& event) {
  if (event.rmse) {
    return "RMSE " + format_rmse(*event.rmse);
  }
  return event.predictions > 0 ? fmt::format("test {:.2f}%", 100 * event.accuracy)
                               : fmt::format("test loss {:.4f}", event.loss);
}

std::string evaluation_figures(const EvalEvent& event) {
  if (event.rmse) {
    return fmt::format("test RMSE {}, loss {:.4f}", format_rmse(*event.rmse), event.loss);
  }
  if (event.predictions == 0) {
    return fmt::format("test loss {:.4f}", event.loss);
  }
  const std::string validation = event.validation ? fmt::format("; validation accuracy {:.2f}%",
                                                                100 * event.validation->accuracy)
                                                  : "";
  return fmt::format("test accuracy {:.2f}% ({} of {}), loss {:.4f}{}", 100 * event.accuracy,
                     format_count(event.correct), format_count(event.predictions), event.loss,
                     validation);
}

std::string format_rmse(double rmse) {
  return rmse >= 1e3 && rmse < 1e9 ? fmt::format("{:.0f}", rmse) : fmt::format("{:.4g}", rmse);
}

double log_interval_s(double elapsed_s) { return std::clamp(elapsed_s / 2, 10.0, 60.0); }

}  // namespace millrace
