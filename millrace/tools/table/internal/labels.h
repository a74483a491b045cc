// Fits the label column: its classes, or the scale of a continuous value.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/tools/table/encoding.h"
#include "millrace/tools/table/internal/survey.h"
#include "millrace/tools/table/options.h"

namespace millrace::table::internal {

// "1" for "1.0", which pandas writes in a column that has gaps. Other text is unchanged.
std::string without_zero_fraction(const std::string& text);
// The class `True` for the text TRUE, and the like.
std::optional<std::size_t> find_boolean_class(const std::string& text,
                                              const std::vector<std::string>& classes);

class LabelFitter {
 public:
  // `survey` is that of the column, under `missing`. The references must outlive this.
  LabelFitter(TableReader& reader, std::size_t column, ColumnSurvey survey,
              const MissingMarkers& missing, const FitOptions& options);

  int64_t num_labeled_rows() const { return num_labeled_rows_; }
  bool has_label(const Row& row) const;
  void add(const Row& row, bool is_training);  // of a row with a label
  // After all rows: whether the label turned out continuous, so that a placeholder such as "-",
  // which was counted as a class, is a missing label.
  bool counted_missing_labels() const;
  void finish(Encoding& encoding, std::vector<std::string>& notes);

 private:
  bool has_gaps(int64_t distinct) const;
  bool is_continuous() const;
  bool holds_counts(const std::map<double, int64_t>& rows_by_value) const;
  std::vector<std::string> sorted_classes() const;
  void fit_scale(Encoding& encoding);

  TableReader& reader_;
  std::size_t column_;
  ColumnSurvey survey_;
  const MissingMarkers& missing_;
  const FitOptions& options_;
  bool among_numbers_;  // whether placeholders are missing labels
  int64_t num_labeled_rows_;
  std::map<std::string, int64_t> distinct_;            // rows per label, up to the limit of classes
  std::vector<std::pair<int, std::string>> training_;  // line and text, if they may be continuous
};

}  // namespace millrace::table::internal
