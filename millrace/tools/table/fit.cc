#include "millrace/tools/table/fit.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <optional>
#include <set>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/folded_name.h"
#include "millrace/tools/table/internal/cell_value.h"
#include "millrace/tools/table/internal/labels.h"
#include "millrace/tools/table/internal/roles.h"
#include "millrace/tools/table/internal/survey.h"
#include "millrace/tools/table/messages.h"

namespace millrace::table {
namespace {

constexpr std::string_view kFreeTextAdvice =
    "To learn from free text, tokenize it and train from Python";

// Collects the means and categories of the training rows.
class FeatureFitter {
 public:
  FeatureFitter(TableReader& reader, Encoding& encoding)
      : reader_(reader), encoding_(encoding), seen_(encoding.columns.size()) {}

  void add(const Row& row) {
    for (std::size_t column = 0; column < seen_.size(); ++column) {
      Column& fitted = encoding_.columns[column];
      const std::string& cell = row.fields[column];
      if (!fitted.is_feature() || encoding_.missing.matches(cell, fitted.is_scalar())) {
        continue;
      }
      Seen& seen = seen_[column];
      if (fitted.is_scalar()) {
        seen.sum += internal::cell_value(reader_, row, column, fitted.role, fitted.date_order);
        ++seen.count;
      } else if (seen.categories.try_emplace(cell, row.line).second &&
                 std::ssize(seen.categories) > internal::kMaxCategories) {
        throw reader_.error(
            row, column,
            fmt::format("more than {} categories; name the column in data.drop_columns. {}",
                        format_count(internal::kMaxCategories), kFreeTextAdvice));
      }
    }
  }

  void finish(std::vector<std::string>& notes) {
    for (std::size_t position = 0; position < seen_.size(); ++position) {
      const Seen& seen = seen_[position];
      Column& column = encoding_.columns[position];
      column.fill = seen.count > 0 ? seen.sum / static_cast<double>(seen.count) : 0;
      for (const auto& entry : seen.categories) {
        column.categories.push_back(entry.first);
      }
      warn_of_spellings(position, notes);
    }
  }

 private:
  struct Seen {
    double sum = 0;
    int64_t count = 0;
    std::map<std::string, int> categories{};  // with their first lines
  };

  void warn_of_spellings(std::size_t column, std::vector<std::string>& notes) const {
    std::map<std::string, std::string> spellings;
    for (const auto& [text, line] : seen_[column].categories) {
      const auto [other, is_new] = spellings.emplace(folded_name(text), text);
      if (!is_new && other->first.size() > 1) {
        notes.push_back(warning_at(
            reader_.path(), line,
            fmt::format(
                "{} and {} are separate categories of {}; correct the spelling if they mean one",
                in_quotes(text), in_quotes(other->second), reader_.describe_column(column))));
        return;
      }
    }
  }

  TableReader& reader_;
  Encoding& encoding_;
  std::vector<Seen> seen_;
};

internal::Survey checked_survey(const Source& source, const FitOptions& options) {
  TableReader reader(source, options.table);
  if (reader.width() == 1 && !options.features_only) {
    throw reader.error(reader.header().line,
                       "expected features and a label, found one column; separate the columns by "
                       "commas, or set data.separator");
  }
  internal::Survey survey = internal::survey_table(reader, options.missing);
  if (survey.num_rows == 0) {
    throw reader.error(0, "expected rows of data, found none");
  }
  if (survey.totals_line > 0 && options.table.detect) {
    throw reader.error(survey.totals_line,
                       "the last row holds totals; remove it, or move it up if it is a sample");
  }
  return survey;
}

std::vector<std::string> titles_of(const Encoding& encoding, const std::set<ColumnRole>& roles) {
  std::vector<std::string> titles;
  const std::vector<Column>& columns = encoding.columns;
  for (std::size_t position = 0; position < columns.size(); ++position) {
    if (!roles.contains(columns[position].role)) {
      continue;
    }
    const std::size_t first = position;
    while (columns[first].name.empty() && position + 1 < columns.size() &&
           columns[position + 1].name.empty() && roles.contains(columns[position + 1].role)) {
      ++position;
    }
    titles.push_back(position > first ? fmt::format("columns {} to {}", first + 1, position + 1)
                                      : column_title(columns[first].name, first));
  }
  return titles;
}

std::vector<std::string> date_titles(const Encoding& encoding) {
  std::vector<std::string> titles;
  for (std::size_t position = 0; position < encoding.columns.size(); ++position) {
    if (const Column& column = encoding.columns[position]; column.role == ColumnRole::kDate) {
      titles.push_back(column_title(column.name, position));
      if (column.date_order) {
        titles.back() +=
            column.date_order == DateOrder::kDayFirst ? " (day first)" : " (month first)";
      }
    }
  }
  return titles;
}

std::string describe_roles(const Encoding& encoding) {
  std::vector<std::string> parts;
  for (const auto& [role, word] : {std::pair{ColumnRole::kLabel, "label"},
                                   {ColumnRole::kId, "ID"},
                                   {ColumnRole::kIgnored, "ignored"}}) {
    if (const std::vector<std::string> titles = titles_of(encoding, {role}); !titles.empty()) {
      parts.push_back(fmt::format("{}: {}", word, short_list(titles)));
    }
  }
  return join(parts, "; ");
}

}  // namespace

FittedTable fit_table(const Source& source, const FitOptions& options, const HoldOut& hold_out) {
  const internal::Survey survey = checked_survey(source, options);
  TableReader reader(source, options.table);
  const auto changed = [&] {
    return reader.error(0, "the file changed while it was read; try again");
  };
  if (reader.width() != survey.columns.size()) {
    throw changed();
  }
  reader.notes();  // a doubtful header comes before the errors that follow from it
  FittedTable fitted{.encoding = {.missing = options.missing, .separator = reader.separator()},
                     .num_rows = survey.num_rows};
  Encoding& encoding = fitted.encoding;
  encoding.columns = internal::assign_roles(reader, survey, options, fitted.notes);
  std::optional<internal::LabelFitter> labels;
  if (!options.features_only) {
    const std::size_t column = *encoding.find(ColumnRole::kLabel);
    internal::ColumnSurvey found = survey.columns[column];
    if (options.label_missing.given) {
      TableReader again(source, options.table);
      found = internal::survey_table(again, options.label_missing).columns.at(column);
    }
    labels.emplace(reader, column, std::move(found),
                   options.label_missing.given ? options.label_missing : options.missing, options);
    fitted.num_rows = labels->num_labeled_rows();
    if (fitted.num_rows < 2) {
      throw reader.error(
          0,
          fmt::format("{}: expected at least 2 rows with a label, found {} (see data.label_column)",
                      reader.describe_column(column), fitted.num_rows));
    }
  }
  const std::vector<bool> held_out =
      hold_out && fitted.num_rows > 1 ? hold_out(fitted.num_rows) : std::vector<bool>();
  FeatureFitter features(reader, encoding);
  std::size_t index = 0;
  for (Row row; reader.next(row);) {
    reader.check_width(row);
    if (labels && !labels->has_label(row)) {
      continue;
    }
    const bool is_training = index >= held_out.size() || !held_out[index];
    ++index;
    if (is_training) {
      features.add(row);
    }
    if (labels) {
      labels->add(row, is_training);
    }
  }
  if (static_cast<int64_t>(index) != fitted.num_rows) {
    throw changed();
  }
  if (labels && labels->counted_missing_labels()) {
    FitOptions regression = options;
    regression.task = Task::kRegression;
    return fit_table(source, regression, hold_out);
  }
  features.finish(fitted.notes);
  if (labels) {
    labels->finish(encoding, fitted.notes);
  }
  if (encoding.num_features() == 0) {
    const bool has_free_text =
        std::ranges::any_of(survey.columns, &internal::ColumnSurvey::is_free_text);
    throw reader.error(reader.header().line,
                       fmt::format("no feature is left ({}){}", describe_roles(encoding),
                                   has_free_text ? fmt::format(". {}", kFreeTextAdvice)
                                                 : "; name the features in data.columns"));
  }
  encoding.decimal = reader.decimal();
  return fitted;
}

std::vector<std::string> describe_columns(const Encoding& encoding) {
  using enum ColumnRole;
  std::vector<std::string> lines = {
      describe_roles(encoding),
      fmt::format("{}: {}", counted(static_cast<int64_t>(encoding.num_features()), "feature"),
                  short_list(titles_of(encoding, {kNumber, kCategory, kBoolean, kDate})))};
  for (const auto& [role, words] :
       {std::pair{kCategory, "one feature per category"}, {kBoolean, "true as 1 and false as 0"}}) {
    if (encoding.find(role)) {
      lines.push_back(fmt::format("{}: {}", words, short_list(titles_of(encoding, {role}))));
    }
  }
  if (encoding.find(kDate)) {
    lines.push_back("dates as points in time: " + short_list(date_titles(encoding)));
  }
  std::erase(lines, "");
  return lines;
}

}  // namespace millrace::table
