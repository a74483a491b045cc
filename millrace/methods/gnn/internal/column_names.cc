#include "millrace/methods/gnn/internal/column_names.h"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>

#include "millrace/base/folded_name.h"
#include "millrace/tools/table/messages.h"

namespace millrace::gnn::internal {
namespace {

bool is_end_name(std::string_view name, table::Names stems) {
  const std::string folded = folded_name(name);
  return std::ranges::any_of(stems, [&](std::string_view stem) {
    return folded.starts_with(stem) &&
           table::equals_any_case(folded.substr(stem.size()),
                                  {"", "id", "idx", "index", "name", "node", "nodeid"});
  });
}

}  // namespace

Columns all_columns(const table::TableReader& reader) {
  Columns columns(reader.width());
  std::iota(columns.begin(), columns.end(), 0);
  return columns;
}

std::string column_titles(const table::TableReader& reader, const Columns& columns) {
  std::vector<std::string> titles;
  for (const std::size_t column : columns) {
    titles.push_back(table::column_title(reader.header().cell(column), column));
  }
  return table::short_list(titles);
}

std::string position_key(std::size_t column) { return fmt::format("+{}", column + 1); }

NodeName node_name(const table::TableReader& reader, std::size_t column) {
  const std::string& name = reader.header().cell(column);
  if (!reader.has_header() || (name.empty() && column > 0)) {
    return NodeName::kNone;
  }
  if (table::is_one_of(name, {"node", "nodeid", "nodeidx", "nodeindex", "vertex", "vertexid"})) {
    return NodeName::kNode;
  }
  if (table::is_id_name(name)) {
    return table::is_one_of(name, {"id"}) ? NodeName::kId : NodeName::kOtherId;
  }
  return table::is_index_name(name) ? NodeName::kIndex : NodeName::kNone;
}

bool is_source_name(std::string_view name) { return is_end_name(name, {"source", "src", "from"}); }

bool is_target_name(std::string_view name) {
  return is_end_name(name, {"target", "tgt", "dst", "dest", "destination", "to"});
}

bool is_class_name(std::string_view name) {
  return table::is_label_name(name) || table::is_one_of(name, {"category", "y"});
}

table::TableOptions graph_format(table::TableOptions format) {
  format.rows.skip_comments = true;
  format.header_needs_known_name = true;
  format.pads_header = true;
  for (const char* name :
       {"node", "nodes", "node_id", "node_1", "id_1", "vertex", "name", "index", "idx", "category",
        "source", "source_id", "src", "from", "from_id", "from_node_id"}) {
    format.known_names.emplace_back(name);
  }
  return format;
}

Columns columns_called(const table::TableReader& reader, table::Names names) {
  Columns columns = all_columns(reader);
  std::erase_if(columns, [&](std::size_t c) {
    return !table::equals_any_case(reader.header().cell(c), names);
  });
  return columns;
}

Columns fixed_node_columns(const table::TableReader& reader) {
  Columns columns =
      columns_called(reader, {"node", "id", "node_id", "node id", "nodeid", "index", "idx"});
  if (reader.has_header() && reader.header().cell(0).empty()) {
    columns.insert(columns.begin(), 0);
  }
  return columns;
}

}  // namespace millrace::gnn::internal
