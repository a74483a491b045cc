// Fits an Encoding to a table in two passes, without holding its rows.
//
// - `table` reads in layers. RowReader splits rows, and TableReader finds titles, header and
//   decimal mark. `fit_table` makes an Encoding from the training rows, and RowEncoder applies it
//   to the training file and to new files alike.
// - Runs of earlier releases use the same reader with `data.detect = false`.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "millrace/tools/table/encoding.h"
#include "millrace/tools/table/options.h"

namespace millrace::table {

struct FittedTable {
  Encoding encoding{};   // without the features' mean and deviation
  int64_t num_rows = 0;  // with a label, unless FitOptions::features_only
  std::vector<std::string> notes{};
};

// For each of `num_rows` rows (2 or more), whether it is left out of all statistics.
using HoldOut = std::function<std::vector<bool>(int64_t num_rows)>;

// Column types and classes come from all rows. Categories, imputed values and the label's scale
// come from those that are not held out. Throws Error(kBadFile).
FittedTable fit_table(const Source& source, const FitOptions& options,
                      const HoldOut& hold_out = {});

// Lines for the user: the label, the ID and the features.
std::vector<std::string> describe_columns(const Encoding& encoding);

}  // namespace millrace::table
