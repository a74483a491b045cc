// Tables with one node per row: the sets of a split, and the nodes to predict.
#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/counted.h"
#include "millrace/base/folded_name.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/graph_tables.h"
#include "millrace/methods/gnn/internal/node_table.h"
#include "millrace/tools/table/messages.h"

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

NodeTable open_node_list(const std::string& path, const NodeIds& ids, table::TableOptions format,
                         const GraphFiles* keys) {
  format.known_names = {ids.column_name(),
                        "train",
                        "valid",
                        "test",
                        "mask",
                        "train_mask",
                        "val_mask",
                        "valid_mask",
                        "test_mask",
                        keys != nullptr ? keys->node_column : ""};
  return {path, graph_format(format), ids, keys};
}

// The columns that hold only 0 and 1, or true and false. Two rows could be nodes 0 and 1.
Columns flag_columns(const table::TableReader& reader) {
  Columns columns = reader.leading_rows().size() > 2 ? all_columns(reader) : Columns();
  std::erase_if(columns, [&](std::size_t c) {
    return !std::ranges::all_of(reader.leading_rows(), [c](const table::Row& row) {
      return table::parse_flag(row.cell(c)).has_value();
    });
  });
  return columns;
}

// mask, train, train_mask or is_train.
bool is_mask_name(const std::string& header, NodeSet set) {
  const std::string folded = folded_name(header);
  std::string_view name = folded;
  name.remove_prefix(name.starts_with("is") ? 2 : 0);
  name.remove_suffix(name.ends_with("mask") ? 4 : 0);
  return folded == "mask" ||
         (set == NodeSet::kTrain  ? table::is_one_of(name, {"train", "training"})
          : set == NodeSet::kTest ? name == "test"
                                  : table::is_one_of(name, {"val", "valid", "validation"}));
}

// A column of flags that has a mask's name, or is the only one besides pandas' index and is not
// named after nodes.
std::optional<std::size_t> mask_column(const table::TableReader& reader, NodeSet set) {
  const Columns flags = flag_columns(reader);
  for (const std::size_t column : flags) {
    if (is_mask_name(reader.header().cell(column), set)) {
      return column;
    }
  }
  const bool has_index = reader.has_header() && reader.header().cell(0).empty();
  const std::size_t only = has_index ? 1 : 0;
  return reader.width() == only + 1 && std::ranges::count(flags, only) > 0 &&
                 node_name(reader, only) < NodeName::kId
             ? std::optional(only)
             : std::nullopt;
}

template <typename Visit>
void visit_masked_nodes(NodeTable& mask, std::size_t column, const FeatureRows& rows,
                        GraphParts& parts, const Visit& visit) {
  const table::TableReader& reader = mask.reader();
  const NodeIds& ids = parts.ids;
  Columns others = all_columns(reader);
  for (const std::size_t flags : flag_columns(reader)) {
    std::erase(others, flags);
  }
  // pandas' index holds row numbers, unless it was set to the nodes.
  const bool has_nodes =
      !others.empty() && (ids.are_node_numbers() || !reader.header().cell(others[0]).empty() ||
                          others.size() > 1 || reader.leading_rows()[0].cell(0) != "0");
  const std::size_t node_column = has_nodes ? mask.node_column(others) : 0;
  int64_t count = 0;
  for (table::Row row; mask.next(row); ++count) {
    reader.check_width(row);
    const std::optional<bool> is_member = table::parse_flag(row.cell(column));
    if (!is_member) {
      throw reader.error(
          row, column,
          "expected 0 or 1, as in the rows above, found " + in_quotes(row.cell(column)));
    }
    if (*is_member && has_nodes) {
      if (const std::optional<Node> node = mask.node(row, node_column)) {
        visit(*node, row.line);
      }
    } else if (*is_member && count < ids.size()) {
      visit(ids.are_node_numbers() ? static_cast<Node>(count) : rows.node(count), row.line);
    }
  }
  if (!has_nodes && count != ids.size()) {
    throw reader.error(0, fmt::format("found a mask of {}, but the graph has {}; give each node a "
                                      "row, or list the set's nodes{}",
                                      counted(count, "row"), counted(ids.size(), "node"),
                                      count == ids.size() + 1 ? reader.header_advice(true) : ""));
  }
  parts.notes.push_back(
      table::note_at(reader.path(), 0,
                     fmt::format("mask: {}; {}", column_titles(reader, {column}),
                                 has_nodes ? "ID: " + column_titles(reader, {node_column})
                                 : ids.are_node_numbers() ? "ID: row number from 0"
                                                          : "rows as in the features")));
  mask.finish(parts.notes);
}

template <typename Visit>
void visit_listed_nodes(NodeTable& list, bool is_given, std::vector<std::string>& notes,
                        const Visit& visit) {
  const std::size_t column = listed_column(list, is_given, notes);
  for (table::Row row; list.next(row);) {
    list.reader().check_width(row);
    if (const std::optional<Node> node = list.node(row, column)) {
      visit(*node, row.line);
    }
  }
  list.finish(notes);
}

}  // namespace

void read_set_table(const std::string& path, const GraphFiles& keys, const FeatureRows& rows,
                    NodeSet set, GraphParts& parts) {
  parts.sets.resize(parts.ids.size(), NodeSet::kNone);
  const auto add = [&](Node node, int line) {
    if (parts.sets[node] != NodeSet::kNone && parts.sets[node] != set) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("node {} is also in the {} set; keep it in one",
                              in_quotes(parts.ids.id(node)), set_name(parts.sets[node])))
          .in_file(path, line);
    }
    parts.sets[node] = set;
  };
  NodeTable list = open_node_list(path, parts.ids, keys.split_format, &keys);
  if (const std::optional<std::size_t> mask = mask_column(list.reader(), set)) {
    visit_masked_nodes(list, *mask, rows, parts, add);
  } else {
    visit_listed_nodes(list, !keys.node_column.empty(), parts.notes, add);
  }
  if (set == NodeSet::kTrain && std::ranges::count(parts.sets, set) == 0) {
    throw Error(ErrorCode::kBadFile, "expected the training nodes, found none").in_file(path);
  }
}

}  // namespace internal

std::vector<Node> read_node_list(const std::string& path, const TextEncoding& encoding,
                                 const NodeIds& ids, std::vector<std::string>& notes) {
  std::vector<Node> nodes;
  internal::NodeTable list =
      internal::open_node_list(path, ids, {.rows = {.encoding = encoding}}, nullptr);
  internal::visit_listed_nodes(list, false, notes,
                               [&](Node node, int /*line*/) { nodes.push_back(node); });
  if (nodes.empty()) {
    throw Error(ErrorCode::kBadFile, "expected one node of the graph per row, found none")
        .in_file(path);
  }
  return nodes;
}

}  // namespace millrace::gnn
