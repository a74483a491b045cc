#include "millrace/tools/table/internal/labels.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <limits>
#include <numeric>
#include <optional>

#include "millrace/base/folded_name.h"
#include "millrace/tools/table/messages.h"

namespace millrace::table::internal {
namespace {

constexpr std::size_t kMaxClasses = 10'000;
constexpr int64_t kFewClasses = 20;

// Nothing, which sorts first, for text.
std::optional<double> class_value(const std::string& name) {
  const std::optional<double> value = parse_number(name);
  return value && std::abs(*value) <= std::numeric_limits<float>::max() ? value : std::nullopt;
}

// count, review_count, numVisits or n_visits, but not discount or number.
bool is_count_name(std::string_view name) {
  const auto is_break = [name](std::size_t at) {
    return name[at - 1] == '_' || name[at - 1] == ' ' || name[at - 1] == '.' ||
           (name[at - 1] >= 'a' && name[at] >= 'A' && name[at] <= 'Z');
  };
  for (std::size_t at = 1; at < name.size(); ++at) {
    if (is_break(at) && (is_one_of(name.substr(0, at), {"n", "num", "numberof"}) ||
                         is_one_of(name.substr(at), {"count", "counts", "cnt"}))) {
      return true;
    }
  }
  return is_one_of(name, {"count", "counts", "cnt", "quantity", "qty"});
}

bool is_code_name(std::string_view name) {
  const std::string folded = folded_name(name);
  return is_id_name(name) || folded.find("class") != std::string::npos ||
         folded.ends_with("code") || folded.ends_with("category") || folded.ends_with("type");
}

}  // namespace

std::string without_zero_fraction(const std::string& text) {
  const std::size_t last = text.find_last_not_of('0');
  return last != std::string::npos && text[last] == '.' && parse_number(text) ? text.substr(0, last)
                                                                              : text;
}

std::optional<std::size_t> find_boolean_class(const std::string& text,
                                              const std::vector<std::string>& classes) {
  const std::optional<bool> value = parse_boolean(text);
  const auto found = value ? std::ranges::find(classes, value, parse_boolean) : classes.end();
  return found == classes.end() ? std::nullopt
                                : std::optional(static_cast<std::size_t>(found - classes.begin()));
}

LabelFitter::LabelFitter(TableReader& reader, std::size_t column, ColumnSurvey survey,
                         const MissingMarkers& missing, const FitOptions& options)
    : reader_(reader),
      column_(column),
      survey_(std::move(survey)),
      missing_(missing),
      options_(options),
      among_numbers_(options.task == Task::kRegression ||
                     (options.task == Task::kAuto && survey_.is_numeric() &&
                      !survey_.has_few_values() && survey_.distinct > 1)),
      num_labeled_rows_(survey_.num_values() + (among_numbers_ ? 0 : survey_.placeholders)) {}

bool LabelFitter::has_label(const Row& row) const {
  return !missing_.matches(row.cell(column_), among_numbers_);
}

void LabelFitter::add(const Row& row, bool is_training) {
  const std::string& cell = row.cell(column_);
  if (options_.table.detect && cell.find('\n') != std::string::npos) {
    throw reader_.error(
        row, column_,
        fmt::format("the label {} spans several lines; check its quotes", in_quotes(cell)));
  }
  if (distinct_.size() <= kMaxClasses) {
    ++distinct_[cell];
  }
  if (is_training && survey_.is_numeric()) {
    training_.emplace_back(row.line, cell);
  }
}

bool LabelFitter::has_gaps(int64_t distinct) const {
  return survey_.highest - survey_.lowest >= static_cast<double>(distinct);
}

// The name says so, or there are many values and the highest are rare. Classes that are numbered by
// their frequency have such a tail too, but no gaps.
bool LabelFitter::holds_counts(const std::map<double, int64_t>& rows_by_value) const {
  const std::string& name = reader_.header().cell(column_);
  const int64_t distinct = std::ssize(rows_by_value);
  if (is_count_name(name) && distinct > 2) {
    return true;
  }
  if (distinct <= kFewClasses || is_code_name(name) ||
      (is_label_name(name) && !has_gaps(distinct))) {
    return false;
  }
  const int64_t tail = distinct / 10;
  const int64_t tail_rows =
      std::accumulate(std::prev(rows_by_value.end(), tail), rows_by_value.end(), int64_t{0},
                      [](int64_t sum, const auto& entry) { return sum + entry.second; });
  return 4 * tail_rows * distinct < tail * num_labeled_rows();  // a quarter of the mean frequency
}

// Class numbers repeat, and if there are many, they leave few gaps or have many rows each.
bool LabelFitter::is_continuous() const {
  const int64_t distinct = std::ssize(distinct_);
  const int64_t rows = num_labeled_rows();
  if (!survey_.is_numeric() && !survey_.has_stray_text()) {
    return false;
  }
  if (survey_.has_fractions) {
    return distinct > kFewClasses || 2 * distinct > rows;
  }
  if (distinct_.size() > kMaxClasses || (distinct >= 8 && 4 * distinct > 3 * rows)) {
    return true;
  }
  std::map<double, int64_t> rows_by_value;
  bool has_rare_value = false;
  for (const auto& [text, count] : distinct_) {
    has_rare_value = has_rare_value || count < 5;
    if (const std::optional<double> value = parse_any_number(text); value && !std::isnan(*value)) {
      rows_by_value[*value] += count;
    }
  }
  const bool is_sparse = survey_.highest - survey_.lowest > 1.25 * static_cast<double>(distinct);
  return holds_counts(rows_by_value) || (distinct > kFewClasses && is_sparse && has_rare_value &&
                                         (10 * distinct > rows || distinct > 200));
}

bool LabelFitter::counted_missing_labels() const {
  return options_.task == Task::kAuto && !among_numbers_ && survey_.placeholders > 0 &&
         is_continuous();
}

// Text in byte order, then numbers by value.
std::vector<std::string> LabelFitter::sorted_classes() const {
  std::vector<std::string> classes;
  for (const auto& [name, count] : distinct_) {
    const std::string whole = without_zero_fraction(name);
    const bool is_respelled =
        (whole != name && distinct_.contains(whole)) || find_boolean_class(name, classes);
    if (!options_.table.detect || !is_respelled) {
      classes.push_back(name);
    }
  }
  if (classes.size() < 2 || distinct_.size() > kMaxClasses) {
    throw reader_.error(reader_.header().line,
                        fmt::format("{}: expected 2 to {} different labels, found {}; name the "
                                    "column of labels in data.label_column",
                                    reader_.describe_column(column_), format_count(kMaxClasses),
                                    classes.size() < 2 ? "one" : "more"));
  }
  std::ranges::stable_sort(classes, {}, class_value);
  return classes;
}

void LabelFitter::fit_scale(Encoding& encoding) {
  if (survey_.texts > 0) {
    throw reader_.error(
        survey_.first_text_line,
        fmt::format(
            "{}: expected a number as the label, found {}; correct it, list it in data.missing, or "
            "set data.task = \"classification\"",
            reader_.describe_column(column_), in_quotes(survey_.first_text)));
  }
  std::vector<double> values;
  Row row{.fields = std::vector<std::string>(column_ + 1)};
  for (const auto& [line, text] : training_) {
    row.line = line;
    row.fields[column_] = text;
    values.push_back(reader_.number(row, column_));
  }
  const auto count = static_cast<double>(values.size());
  encoding.target_mean = std::accumulate(values.begin(), values.end(), 0.0) / count;
  double squares = 0;
  for (const double value : values) {
    squares += (value - encoding.target_mean) * (value - encoding.target_mean);
  }
  const double deviation = std::sqrt(squares / count);
  const auto [lowest, highest] = std::ranges::minmax(values);
  encoding.target_deviation = lowest < highest && deviation > 0 ? deviation : 1;
}

void LabelFitter::finish(Encoding& encoding, std::vector<std::string>& notes) {
  const bool guesses = options_.task == Task::kAuto;
  if (guesses ? is_continuous() : options_.task == Task::kRegression) {
    fit_scale(encoding);
    return;
  }
  encoding.classes = sorted_classes();
  const std::string& name = reader_.header().cell(column_);
  const std::string title = column_title(name, column_);
  const auto doubt_of_label = [&](int line, const std::string& text) {
    notes.push_back(
        reader_.doubt(line, ambiguous_label_message(text, title, "data.label_missing")));
  };
  const bool has_names = survey_.texts > 0 && !survey_.is_boolean();
  const bool has_class_numbers =
      !survey_.has_fractions && (std::ssize(distinct_) <= kFewClasses || is_code_name(name) ||
                                 (is_label_name(name) && !has_gaps(std::ssize(encoding.classes))));
  if (has_names && !missing_.given && !survey_.first_marker.empty()) {
    doubt_of_label(survey_.first_marker_line, survey_.first_marker);
  } else if (guesses && survey_.has_stray_text() && !options_.label_missing.given) {
    doubt_of_label(survey_.first_text_line, survey_.first_text);
  } else if (guesses && survey_.is_numeric() && survey_.placeholders > 0 && !among_numbers_) {
    doubt_of_label(0, encoding.classes.front());
  } else if (guesses && survey_.is_numeric() && !has_class_numbers) {
    notes.push_back(reader_.doubt(
        reader_.header().line,
        fmt::format("cannot tell whether the numbers in {} are classes; set data.task to "
                    R"("classification" or "regression")",
                    title)));
  }
}

}  // namespace millrace::table::internal
