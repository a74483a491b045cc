// Tables with one node per row: the sets of a split, and the nodes to predict.
#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/graph_tables.h"
#include "millrace/methods/gnn/internal/node_table.h"
#include "millrace/table/messages.h"

namespace millrace::gnn {
namespace internal {
namespace {

std::size_t listed_column(const NodeTable& list, bool is_given, std::vector<std::string>& notes) {
  const table::TableReader& reader = list.reader();
  if (reader.width() < 2) {
    return 0;
  }
  if (!reader.has_header() && !is_given) {
    throw reader.error(
        first_line(reader),
        fmt::format(
            "expected one node per row, found {} values; add a header that calls one column `node`",
            reader.width()));
  }
  Columns columns = all_columns(reader);
  std::erase_if(columns, [&](std::size_t c) {
    return c > 0 && table::is_label_name(reader.header().cell(c));
  });
  if (columns.size() == 2 && reader.header().cell(0).empty()) {  // pandas' index
    columns.erase(columns.begin());
  }
  const std::size_t column = list.node_column(columns);
  notes.push_back(table::note_at(
      reader.path(), 0,
      fmt::format("ID: {}; the other columns are ignored", column_titles(reader, {column}))));
  return column;
}

template <typename Visit>
void visit_listed_nodes(const std::string& path, const NodeIds& ids, const GraphFiles* keys,
                        std::vector<std::string>& notes, const Visit& visit) {
  table::TableOptions format = keys != nullptr ? keys->split_format : table::TableOptions();
  const std::string given = keys != nullptr ? keys->node_column : "";
  format.known_names = {ids.column_name(), "train", "valid", "test", given};
  NodeTable list(path, graph_format(format), ids, keys);
  const std::size_t column = listed_column(list, !given.empty(), notes);
  for (table::Row row; list.next(row);) {
    list.reader().check_width(row);
    if (const std::optional<Node> node = list.node(row, column)) {
      visit(*node, row.line);
    }
  }
  list.finish(notes);
}

}  // namespace

void read_set_table(const std::string& path, const GraphFiles& keys, NodeSet set,
                    GraphParts& parts) {
  parts.sets.resize(parts.ids.size(), NodeSet::kNone);
  visit_listed_nodes(path, parts.ids, &keys, parts.notes, [&](Node node, int line) {
    if (parts.sets[node] != NodeSet::kNone && parts.sets[node] != set) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("node {} is also in the {} set; keep it in one",
                              in_quotes(parts.ids.id(node)), set_name(parts.sets[node])))
          .in_file(path, line);
    }
    parts.sets[node] = set;
  });
  if (set == NodeSet::kTrain && std::ranges::count(parts.sets, set) == 0) {
    throw Error(ErrorCode::kBadFile, "expected the training nodes, found none").in_file(path);
  }
}

}  // namespace internal

std::vector<Node> read_node_list(const std::string& path, const NodeIds& ids,
                                 std::vector<std::string>& notes) {
  std::vector<Node> nodes;
  internal::visit_listed_nodes(path, ids, nullptr, notes,
                               [&](Node node, int /*line*/) { nodes.push_back(node); });
  if (nodes.empty()) {
    throw Error(ErrorCode::kBadFile, "expected one node of the graph per row, found none")
        .in_file(path);
  }
  return nodes;
}

}  // namespace millrace::gnn
