// Reads the cells of columns that become one number each.
#pragma once

#include <cstddef>
#include <optional>

#include "millrace/tools/table/encoding.h"
#include "millrace/tools/table/table_reader.h"

namespace millrace::table::internal {

// A number, a boolean as 0 or 1, or a date in days. The cell is not missing. If `order` is unset,
// the first date that shows one sets it. Throws Error(kBadFile) with file and line.
double cell_value(TableReader& reader, const Row& row, std::size_t position, ColumnRole role,
                  std::optional<DateOrder>& order);

}  // namespace millrace::table::internal
