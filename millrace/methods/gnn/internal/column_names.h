// What the header of a graph's table says about a column.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/tools/table/cells.h"
#include "millrace/tools/table/table_reader.h"

namespace millrace::gnn::internal {

using Columns = std::vector<std::size_t>;

Columns all_columns(const table::TableReader& reader);
std::string column_titles(const table::TableReader& reader, const Columns& columns);
std::string position_key(std::size_t column);  // for TableReader::find_column

// How surely a column's name says that it holds nodes, in ascending order.
enum class NodeName { kNone, kIndex, kOtherId, kId, kNode };
NodeName node_name(const table::TableReader& reader, std::size_t column);

bool is_source_name(std::string_view name);
bool is_target_name(std::string_view name);
bool is_class_name(std::string_view name);

// `format` with comments, and with the names that mark the header of a graph's table.
table::TableOptions graph_format(table::TableOptions format = {});

// For GraphFiles::detect = false, where only case is ignored. `names` are in lower case.
Columns columns_called(const table::TableReader& reader, table::Names names);
Columns fixed_node_columns(const table::TableReader& reader);  // the last one holds the nodes

}  // namespace millrace::gnn::internal
