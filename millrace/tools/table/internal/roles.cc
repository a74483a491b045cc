#include "millrace/tools/table/internal/roles.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <string_view>
#include <utility>

#include "millrace/base/folded_name.h"
#include "millrace/tools/table/messages.h"

namespace millrace::table::internal {
namespace {

// An index has gaps after rows were filtered.
constexpr double kLeastShareOfIndex = 0.1;

// Such as `true_label` or `TargetValue`.
bool mentions_label(const std::string& name) {
  const std::string folded = folded_name(name);
  return folded.find("label") != std::string::npos || folded.find("target") != std::string::npos;
}

class RoleAssigner {
 public:
  RoleAssigner(const TableReader& reader, const Survey& survey, const FitOptions& options,
               std::vector<std::string>& notes)
      : reader_(reader),
        found_(survey.columns),
        options_(options),
        notes_(notes),
        roles_(reader.width()),
        keys_(reader.width()) {}

  std::vector<Column> assign() && {
    apply_keys();
    if (!options_.features_only && options_.label_column.empty()) {
      roles_[guess_label()] = ColumnRole::kLabel;
    }
    if (options_.table.detect && options_.id_column != "none") {
      guess_ids();
    }
    std::vector<Column> columns;
    for (std::size_t column = 0; column < roles_.size(); ++column) {
      check_lists(column);
      columns.push_back({name(column), roles_[column] ? *roles_[column] : remaining_role(column)});
      if (columns.back().role == ColumnRole::kDate) {
        columns.back().date_order =
            options_.date_order ? options_.date_order : found_[column].dates.order();
      }
    }
    if (!free_text_.empty()) {
      warn(fmt::format(
          "ignored text whose values rarely repeat: {}; data.text_columns encodes it, and "
          "data.drop_columns drops it without this warning",
          short_list(free_text_)));
    }
    return columns;
  }

 private:
  const std::string& name(std::size_t column) const { return reader_.header().cell(column); }
  std::string title(std::size_t column) const { return column_title(name(column), column); }
  void warn(const std::string& text) {
    notes_.push_back(warning_at(reader_.path(), reader_.header().line, text));
  }

  void doubt(const std::string& text, int line = 0) {
    const Row& first = reader_.has_header() ? reader_.header() : reader_.leading_rows().at(0);
    notes_.push_back(reader_.doubt(line > 0 ? line : first.line, text));
  }

  void check_lists(std::size_t column) {
    const bool is_settled = keys_[column] == "data.text_columns" ||
                            keys_[column] == "data.drop_columns" ||
                            (!roles_[column] && !options_.columns.empty());
    if (reader_.holds_lists(column) && !is_settled) {
      doubt(
          fmt::format("{} holds lists or objects; give each value a key of its own, or name it in "
                      "data.drop_columns or data.text_columns",
                      title(column)));
    }
  }

  void set_role(std::size_t column, ColumnRole role, std::string_view key) {
    if (roles_[column] && roles_[column] != role) {
      throw reader_.error(reader_.header().line,
                          fmt::format("{} is in both {} and {}; remove it from one", title(column),
                                      keys_[column], key));
    }
    roles_[column] = role;
    keys_[column] = key;
  }

  void apply_keys() {
    const auto apply = [this](const std::vector<std::string>& names, ColumnRole role,
                              std::string_view key) {
      for (const std::string& given : names) {
        set_role(reader_.find_column(given, key), role, key);
      }
    };
    if (!options_.label_column.empty()) {
      apply({options_.label_column}, ColumnRole::kLabel, "data.label_column");
    }
    if (!options_.id_column.empty() && options_.id_column != "none") {
      apply({options_.id_column}, ColumnRole::kId, "data.id_column");
    }
    apply(options_.drop_columns, ColumnRole::kIgnored, "data.drop_columns");
    apply(options_.text_columns, ColumnRole::kCategory, "data.text_columns");
    for (const std::string& given : options_.columns) {
      const std::size_t column = reader_.find_column(given, "data.columns");
      if (roles_[column] != ColumnRole::kCategory) {
        set_role(column, feature_role(column), "data.columns");
      }
    }
  }

  std::size_t guess_label() {
    std::vector<std::size_t> open;
    for (std::size_t column = 0; column < roles_.size(); ++column) {
      const bool is_padding = found_[column].num_values() + found_[column].placeholders == 0 &&
                              !is_label_name(name(column));
      if (!roles_[column] && !(options_.table.detect && (is_padding || is_id(column)))) {
        open.push_back(column);
      }
    }
    if (open.empty()) {
      throw reader_.error(reader_.header().line,
                          "no column is left for the label; set data.label_column");
    }
    const std::size_t last = open.back();
    if (!options_.table.detect) {
      return last;
    }
    const auto where = [&](const auto& is_name) {
      std::vector<std::size_t> columns = open;
      std::erase_if(columns, [&](std::size_t c) { return !is_name(name(c)); });
      return columns;
    };
    const std::vector<std::size_t> labels = where([](const std::string& text) {
      return is_one_of(text, {"label", "labels"});
    });
    if (labels.size() == 1 && (labels[0] == last || !is_label_name(name(last)))) {
      return labels[0];
    }
    // `class` and `target` also name features, and `y` beside `x` is a coordinate.
    const bool has_x =
        !where([](const std::string& text) { return is_one_of(text, {"x"}); }).empty();
    std::vector<std::size_t> named = where([has_x](const std::string& text) {
      return is_label_name(text) || is_one_of(text, {"outcome", "response"}) ||
             (!has_x && is_one_of(text, {"y"}));
    });
    if (named.empty()) {
      named = where(mentions_label);
    }
    if (!named.empty() && named[0] != last) {
      doubt_of_label(named[0], last);
    } else if (named.empty()) {
      check_unnamed_label(open[0], last);
    }
    return last;
  }

  void doubt_of_label(std::size_t other, std::size_t last) {
    doubt(fmt::format("cannot tell whether {} or {} is the label; set data.label_column",
                      title(other), title(last)));
  }

  bool looks_like_classes(std::size_t column) const {
    constexpr int64_t kMaxLikelyClasses = 250;
    const ColumnSurvey& values = found_[column];
    return values.texts > 0 ? !is_free_text(column)
                            : values.has_few_values() ||
                                  (!values.has_fractions && values.distinct <= kMaxLikelyClasses &&
                                   4 * values.distinct <= values.num_values());
  }

  void check_unnamed_label(std::size_t first, std::size_t last) {
    if (is_free_text(last)) {
      doubt(
          fmt::format("{} is the last column, but its values rarely repeat; set data.label_column",
                      title(last)));
    } else if (found_[first].has_few_values() && !looks_like_classes(last)) {
      doubt_of_label(first, last);
    } else {
      notes_.push_back(note_at(reader_.path(), 0,
                               "the last column is taken as the label (see data.label_column)"));
    }
  }

  bool has_unique_keys(std::size_t column) const {
    return !found_[column].has_fractions && found_[column].is_nearly_unique();
  }

  bool numbers_the_rows(std::size_t column) const {
    return found_[column].fills_range(1) && found_[column].numbers >= kMinValuesToGuess;
  }

  bool is_free_text(std::size_t column) const { return found_[column].is_free_text(); }
  bool has_dates(std::size_t column) const {
    return options_.table.detect && found_[column].has_mostly_dates();
  }
  bool is_date(std::size_t column) const {
    const ColumnSurvey& values = found_[column];
    return has_dates(column) && values.dates.num_dates() == values.num_values() &&
           (options_.date_order || values.dates.is_certain());
  }

  // An unnamed first column of long, distinct numbers: record numbers, or perhaps incomes.
  bool has_long_codes(std::size_t column) const {
    const ColumnSurvey& values = found_[column];
    return column == 0 && !reader_.has_header() && has_unique_keys(column) &&
           values.numbers >= kMinValuesToGuess && 4 * values.long_numbers >= 3 * values.numbers;
  }

  bool is_id(std::size_t column) const {
    if (has_dates(column)) {
      return false;
    }
    if (column == 0 && has_unique_keys(column) && is_free_text(column)) {
      return true;
    }
    if (!reader_.has_header()) {
      // Existing configurations with header = false may rely on long numbers being a feature.
      return (column == 0 && numbers_the_rows(column)) ||
             (has_long_codes(column) && !options_.table.header);
    }
    if (column == 0 && (name(column).empty() || is_one_of(name(column), {"id", "unnamed0"}))) {
      return !found_[column].has_fractions && found_[column].num_values() > 0;
    }
    const bool may_count =
        folded_name(name(column)).ends_with("id") || is_one_of(name(column), {"no", "nr", "sno"});
    const bool is_index =
        is_index_name(name(column)) &&
        (column == 0 || (found_[column].fills_range(kLeastShareOfIndex) && !name(column).empty()));
    const bool has_many_keys =
        !found_[column].has_fractions && found_[column].distinct > kMaxCategories;
    return ((is_id_name(name(column)) || is_index) && has_unique_keys(column)) ||
           (is_id_name(name(column)) && has_many_keys) || (may_count && numbers_the_rows(column));
  }

  // Of several, one with a name such as `id` identifies the rows, and the others are ignored.
  void guess_ids() {
    std::optional<std::size_t> best;
    for (std::size_t column = 0; column < roles_.size(); ++column) {
      if (!roles_[column] && is_id(column) && (reader_.has_header() || roles_.size() > 2)) {
        check_guessed_id(column);
        roles_[column] = ColumnRole::kIgnored;
        if (!best || (is_id_name(name(column)) && !is_id_name(name(*best)))) {
          best = column;
        }
      }
    }
    if (best && options_.id_column.empty()) {
      roles_[*best] = ColumnRole::kId;
    }
  }

  // Distinct codes with digits may as well be amounts or months, unless the header says otherwise.
  void check_guessed_id(std::size_t column) {
    const ColumnSurvey& values = found_[column];
    const bool is_named =
        reader_.has_header() && (is_id_name(name(column)) || is_index_name(name(column)));
    if (!is_named && (has_long_codes(column) || 2 * values.with_digits > values.num_values())) {
      std::string message = fmt::format(
          R"(cannot tell whether {} is an ID or a feature; set data.id_column to {} or "none")",
          title(column), column + 1);
      if (values.texts > 0) {
        message += fmt::format(
            ". To learn from text such as {}, write it as a number or a date, or tokenize it and "
            "train from Python",
            in_quotes(values.first_text));
      }
      doubt(message, values.first_text_line);
    }
  }

  ColumnRole feature_role(std::size_t column) {
    const ColumnSurvey& values = found_[column];
    if (values.has_stray_text()) {
      throw reader_.error(
          values.first_text_line,
          fmt::format(
              "{}: expected a number, found {}; correct it, list it in data.missing, or name the "
              "column in data.text_columns or data.drop_columns",
              reader_.describe_column(column), in_quotes(values.first_text)));
    }
    if (is_date(column)) {
      return ColumnRole::kDate;
    }
    if (has_dates(column)) {
      doubt_of_dates(column);
    } else if (options_.table.detect && values.numbers > 0 && values.texts > 0) {
      doubt(
          fmt::format("{} has numbers, and text such as {}; list the text in data.missing, or name "
                      "the column in data.text_columns",
                      title(column), in_quotes(values.first_text)),
          values.first_text_line);
    }
    if (options_.table.detect && values.is_boolean()) {
      return ColumnRole::kBoolean;
    }
    return values.texts > 0 ? ColumnRole::kCategory : ColumnRole::kNumber;
  }

  void warn_of_doubtful_feature(std::size_t column) {
    const ColumnSurvey& values = found_[column];
    const bool never_repeats =
        has_unique_keys(column) && values.num_values() >= 20 && !values.has_repeats;
    const bool may_be_id =
        (never_repeats && (column == 0 || values.fills_range(kLeastShareOfIndex) ||
                           folded_name(name(column)).ends_with("id"))) ||
        is_id_name(name(column)) || numbers_the_rows(column) || has_long_codes(column) ||
        (reader_.has_header() && is_index_name(name(column)) && has_unique_keys(column));
    if (is_label_name(name(column))) {
      warn(
          fmt::format("{} is used as a feature; if it is a label, name it in data.label_column or "
                      "data.drop_columns",
                      title(column)));
    } else if (may_be_id && options_.id_column != "none") {
      warn(
          fmt::format("{} is used as a feature; if it is an ID, name it in data.id_column or "
                      "data.drop_columns",
                      title(column)));
    }
  }

  // For a column of mostly dates that is not read as dates.
  void doubt_of_dates(std::size_t column) {
    const ColumnSurvey& values = found_[column];
    if (values.dates.num_dates() == values.num_values()) {
      doubt(
          fmt::format("cannot tell whether the dates in {}, such as {}, start with the day or the "
                      R"(month; set data.date_order to "day-first" or "month-first")",
                      title(column), in_quotes(values.first_text)),
          values.first_text_line);
    } else {
      doubt(
          fmt::format("{}: expected a date, found {}; correct it, list it in data.missing, or name "
                      "the column in data.text_columns or data.drop_columns",
                      reader_.describe_column(column), in_quotes(values.first_undated)),
          values.first_undated_line);
    }
  }

  // For text with too many values to be categories. Only free text is left out without a key.
  void ignore_text(std::size_t column) {
    const ColumnSurvey& values = found_[column];
    if (!is_free_text(column)) {
      doubt(fmt::format("{} has more than {} different values; name it in data.drop_columns",
                        title(column), format_count(kMaxCategories)));
    } else if (2 * values.quantities > values.texts) {
      doubt(fmt::format("{} may hold amounts or times, such as {}; write them as numbers or as "
                        "2024-01-31, or name the column in data.drop_columns",
                        title(column), in_quotes(values.first_text)),
            values.first_text_line);
    } else {
      free_text_.push_back(title(column));
    }
  }

  ColumnRole remaining_role(std::size_t column) {
    if (!options_.columns.empty() || found_[column].num_values() == 0) {
      return ColumnRole::kIgnored;
    }
    const ColumnSurvey& values = found_[column];
    const bool is_too_varied =
        values.texts > 0 && !values.has_stray_text() && values.distinct > kMaxCategories;
    if (is_date(column)) {
      return ColumnRole::kDate;
    }
    if (is_too_varied || is_free_text(column)) {
      has_dates(column) ? doubt_of_dates(column) : ignore_text(column);
      return ColumnRole::kIgnored;
    }
    if (options_.table.detect) {
      warn_of_doubtful_feature(column);
    }
    return feature_role(column);
  }

  const TableReader& reader_;
  const std::vector<ColumnSurvey>& found_;
  const FitOptions& options_;
  std::vector<std::string>& notes_;
  std::vector<std::optional<ColumnRole>> roles_;
  std::vector<std::string_view> keys_;  // that gave the roles
  std::vector<std::string> free_text_;  // titles of ignored columns
};

}  // namespace

std::vector<Column> assign_roles(const TableReader& reader, const Survey& survey,
                                 const FitOptions& options, std::vector<std::string>& notes) {
  return RoleAssigner(reader, survey, options, notes).assign();
}

}  // namespace millrace::table::internal
