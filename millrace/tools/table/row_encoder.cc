#include "millrace/tools/table/row_encoder.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/counted.h"
#include "millrace/tools/table/internal/cell_value.h"
#include "millrace/tools/table/internal/labels.h"
#include "millrace/tools/table/internal/matching.h"
#include "millrace/tools/table/messages.h"

namespace millrace::table {

void RowEncoder::Occurrences::add(const Row& row, std::size_t position) {
  if (count++ == 0) {
    first_line = row.line;
    first_text = row.cell(position);
  }
}

RowEncoder::RowEncoder(TableReader& reader, const Encoding& encoding)
    : reader_(reader),
      encoding_(encoding),
      positions_(internal::match_columns(reader, encoding, notes_)),
      missing_(positions_.size()),
      unknown_(positions_.size()),
      date_orders_(positions_.size()),
      label_(position(ColumnRole::kLabel)),
      features_(encoding.num_features()) {
  for (std::size_t number = 0; number < encoding.classes.size(); ++number) {
    class_numbers_.emplace(encoding.classes[number], number);
  }
  // A spreadsheet may have saved this file with another order than the training file's.
  for (std::size_t index = 0; index < positions_.size(); ++index) {
    if (const Column& column = encoding_.columns[index]; column.role == ColumnRole::kDate) {
      DateEvidence evidence;
      for (const Row& row : reader_.leading_rows()) {
        evidence.add(row.cell(*positions_[index]));
      }
      date_orders_[index] = evidence.order() ? evidence.order() : column.date_order;
    }
  }
}

std::optional<std::size_t> RowEncoder::position(ColumnRole role) const {
  const std::optional<std::size_t> column = encoding_.find(role);
  return column ? positions_[*column] : std::nullopt;
}

double RowEncoder::encode_scalar(const Row& row, std::size_t column) {
  constexpr double kYearDays = 365.25;
  const Column& fitted = encoding_.columns[column];
  const std::size_t at = *positions_[column];
  double value = fitted.fill;
  if (encoding_.missing.matches(row.cell(at), true)) {
    missing_[column].add(row, at);
  } else {
    value = internal::cell_value(reader_, row, at, fitted.role, date_orders_[column]);
  }
  // Dates are centered here, because not every dataset standardizes its features.
  return fitted.role == ColumnRole::kDate ? (value - fitted.fill) / kYearDays : value;
}

void RowEncoder::encode_category(const Row& row, std::size_t column, std::span<double> out) {
  std::ranges::fill(out, 0);
  const std::vector<std::string>& categories = encoding_.columns[column].categories;
  const std::string& cell = row.cell(*positions_[column]);
  const auto found = std::ranges::lower_bound(categories, cell);
  if (found != categories.end() && *found == cell) {
    out[static_cast<std::size_t>(found - categories.begin())] = 1;
  } else {
    (encoding_.missing.matches(cell, false) ? missing_ : unknown_)[column].add(row,
                                                                               *positions_[column]);
  }
}

std::span<double> RowEncoder::features(const Row& row) {
  reader_.check_width(row);
  std::span<double> out = features_;
  for (std::size_t index = 0; index < positions_.size(); ++index) {
    const Column& column = encoding_.columns[index];
    if (column.role == ColumnRole::kCategory) {
      encode_category(row, index, out.first(column.num_features()));
    } else if (column.is_scalar()) {
      out[0] = encode_scalar(row, index);
    }
    out = out.subspan(column.num_features());
  }
  return features_;
}

std::optional<double> RowEncoder::target(const Row& row, const MissingMarkers& label_missing) {
  if (!label_) {
    const std::size_t column = encoding_.find(ColumnRole::kLabel).value_or(0);
    throw reader_.error(reader_.header().line,
                        "the table lacks the label of the training data, " +
                            column_title(encoding_.columns[column].name, column));
  }
  reader_.check_width(row);
  const std::string& cell = row.cell(*label_);
  for (const std::string& name : {cell, internal::without_zero_fraction(cell)}) {
    if (const auto found = class_numbers_.find(name); found != class_numbers_.end()) {
      return static_cast<double>(found->second);
    }
  }
  if (const std::optional<std::size_t> number =
          internal::find_boolean_class(cell, encoding_.classes)) {
    return static_cast<double>(*number);
  }
  if ((label_missing.given ? label_missing : encoding_.missing).matches(cell, true)) {
    unlabeled_.add(row, *label_);
    return std::nullopt;
  }
  if (!encoding_.is_regression()) {
    throw reader_.error(row, *label_,
                        fmt::format("{} is not among the classes that the model was trained on{}",
                                    in_quotes(cell), did_you_mean(cell, encoding_.classes)));
  }
  return (reader_.number(row, *label_) - encoding_.target_mean) / encoding_.target_deviation;
}

std::vector<std::string> RowEncoder::notes() const {
  std::vector<std::string> notes = reader_.notes();
  notes.insert(notes.end(), notes_.begin(), notes_.end());
  std::vector<std::string> numbers;
  std::vector<std::string> categories;
  std::vector<std::string> unknown;
  for (std::size_t index = 0; index < positions_.size(); ++index) {
    const Column& column = encoding_.columns[index];
    const std::string title = column_title(column.name, positions_[index].value_or(0));
    if (missing_[index].count > 0) {
      (column.is_scalar() ? numbers : categories)
          .push_back(fmt::format("{} in {}", format_count(missing_[index].count), title));
    }
    if (const Occurrences& values = unknown_[index]; values.count > 0) {
      unknown.push_back(fmt::format("{} in {} ({}, line {})", format_count(values.count), title,
                                    in_quotes(values.first_text), values.first_line));
    }
  }
  const std::string& path = reader_.path();
  if (!numbers.empty()) {
    notes.push_back(
        note_at(path, 0, "missing numbers are replaced by the mean: " + short_list(numbers)));
  }
  if (!categories.empty()) {
    notes.push_back(
        note_at(path, 0, "missing categories are encoded as zeros: " + short_list(categories)));
  }
  if (!unknown.empty()) {
    notes.push_back(warning_at(
        path, 0, "categories that no training row has count as missing: " + short_list(unknown)));
  }
  if (unlabeled_.count > 0) {
    notes.push_back(warning_at(
        path, unlabeled_.first_line,
        fmt::format("skipped {} whose label in {} is missing", counted(unlabeled_.count, "row"),
                    reader_.describe_column(*label_))));
  }
  return notes;
}

}  // namespace millrace::table
