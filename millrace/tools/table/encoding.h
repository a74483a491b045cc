// How a table's rows become a model's inputs and targets. It is fitted on the training rows
// (fit.h), stored with the run, and applied to new files without the training file (inputs.h).
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/tools/table/cells.h"
#include "millrace/tools/table/dates.h"

namespace millrace::table {

enum class ColumnRole { kNumber, kCategory, kLabel, kId, kIgnored, kBoolean, kDate };

struct Column {
  std::string name{};  // empty without a header
  ColumnRole role = ColumnRole::kNumber;
  double fill = 0;                        // is_scalar(): the mean, which replaces a missing value
  std::vector<std::string> categories{};  // kCategory: sorted; each is a feature of 0 or 1
  std::optional<DateOrder> date_order{};  // kDate: of the training file, if it needs one

  // Whether it is one feature. That of a date is the years since `fill`, which is in days.
  bool is_scalar() const {
    return role == ColumnRole::kNumber || role == ColumnRole::kBoolean || role == ColumnRole::kDate;
  }
  bool is_feature() const { return is_scalar() || role == ColumnRole::kCategory; }
  std::size_t num_features() const { return is_scalar() ? 1 : categories.size(); }
};

struct Encoding {
  std::vector<Column> columns{};  // all of the training file; features are in this order
  MissingMarkers missing{};
  std::optional<char> separator{};  // of the training file
  std::optional<char> decimal{};
  std::vector<double> mean{};  // per feature; empty: features are not scaled
  std::vector<double> deviation{};
  std::vector<std::string> classes{};  // empty for regression
  double target_mean = 0;              // regression: label = output * deviation + mean
  double target_deviation = 1;

  bool is_regression() const { return classes.empty(); }
  bool has_header() const;
  std::size_t num_features() const;
  std::optional<std::size_t> find(ColumnRole role) const;  // the first such column
  void standardize(std::span<double> features) const;      // of one row
};

// The JSON form, which docs/tables.md describes. Reading checks it, and calls reader.finish().
Value encoding_to_value(const Encoding& encoding);
Encoding encoding_from(Reader& reader);

}  // namespace millrace::table
