// Tells a table's titles, header and units from its data, by comparing the first rows with the
// types of the columns further down.
#pragma once

#include <cstddef>
#include <optional>
#include <span>

#include "millrace/tools/table/table_reader.h"

namespace millrace::table::internal {

// Positions among the leading rows. All other rows before the data are titles or units.
struct TableStart {
  std::optional<std::size_t> header{};
  std::size_t data = 0;
  bool header_may_be_data = false;
};

// `rows` is not empty.
TableStart find_table_start(std::span<const Row> rows, const TableOptions& options);

// Whether the first cell passes the most reliable of TableOptions::data_tests.
bool starts_with_data(const Row& row, const TableOptions& options);

// R's write.table gives the column of row names no header.
bool lacks_index_name(const Row& header, std::span<const Row> data, const TableOptions& options);

}  // namespace millrace::table::internal
