// A row per edge. Two columns hold its nodes, and others need the user's consent to be ignored.
#include <fmt/format.h>

#include <algorithm>
#include <unordered_set>

#include "millrace/base/counted.h"
#include "millrace/methods/gnn/internal/graph_tables.h"
#include "millrace/methods/gnn/internal/node_table.h"
#include "millrace/tools/table/messages.h"

namespace millrace::gnn::internal {
namespace {

constexpr const char* kEndKeys = "set data.source_column and data.target_column";

struct EdgeColumns {
  std::size_t source = 0;
  std::size_t target = 1;
};

// At least two: without weights and the like, and without the edges' own IDs.
Columns possible_ends(const table::TableReader& reader) {
  Columns columns = all_columns(reader);
  const auto remove = [&](const auto& test) {
    if (std::ssize(columns) - std::ranges::count_if(columns, test) >= 2) {
      std::erase_if(columns, test);
    }
  };
  remove([&](std::size_t c) {
    return table::is_one_of(reader.header().cell(c),
                            {"weight", "time", "timestamp", "date", "type", "label", "relation",
                             "edge", "edgeid", "eid", "linkid"});
  });
  remove([&](std::size_t c) {
    return node_name(reader, c) == NodeName::kIndex && reader.header().cell(c).empty();
  });
  // In `id,parent,depth` the ID is a node; in `id,node1,node2` and `id,u,v` it is the edge's.
  const auto stem = [&](std::size_t i) {
    const std::string& name = reader.header().cell(columns[i]);
    return name.substr(0, name.size() - 1);
  };
  const bool has_pair = columns.size() > 2 && stem(1) == stem(2);
  remove([&](std::size_t c) {
    const NodeName name = node_name(reader, c);
    return (name == NodeName::kIndex || (name == NodeName::kId && has_pair)) &&
           may_hold_ids(reader, c);
  });
  return columns;
}

EdgeColumns detect_ends(const table::TableReader& reader, const GraphFiles& keys) {
  const auto find = [&](const std::string& given, const char* key, const auto& is_name) {
    return !given.empty() ? reader.find_column(given, key)
           : reader.has_header()
               ? static_cast<std::size_t>(std::ranges::find_if(reader.header().fields, is_name) -
                                          reader.header().fields.begin())
               : reader.width();
  };
  EdgeColumns ends{find(keys.source_column, "data.source_column", is_source_name),
                   find(keys.target_column, "data.target_column", is_target_name)};
  Columns open = possible_ends(reader);
  if (keys.source_column.empty() && keys.target_column.empty() &&
      std::max(ends.source, ends.target) == reader.width()) {
    return {open[0], open[1]};  // `source` alone may say where an edge was found
  }
  if (ends.source == ends.target) {
    throw reader.error(first_line(reader),
                       fmt::format("{} is both source and target; {} to different columns",
                                   reader.describe_column(ends.source), kEndKeys));
  }
  std::erase(open, std::min(ends.source, ends.target));
  for (std::size_t* end : {&ends.source, &ends.target}) {
    if (*end == reader.width()) {
      *end = open[0];
    }
  }
  return ends;
}

EdgeColumns edge_columns(const table::TableReader& reader, const GraphFiles& keys) {
  constexpr std::size_t kMaxUnnamedColumns = 4;  // with a weight and a time
  if (reader.leading_rows().empty()) {
    return {};
  }
  const bool has_keys = !keys.source_column.empty() || !keys.target_column.empty();
  if (reader.width() < 2 ||
      (reader.width() > kMaxUnnamedColumns && !reader.has_header() && !has_keys)) {
    throw reader.error(
        first_line(reader),
        fmt::format("expected one edge per row, found {}; {}",
                    counted(static_cast<int64_t>(reader.width()), "value"),
                    reader.width() < 2
                        ? "separate its nodes by a comma, or set data.edge_separator"
                        : fmt::format("if two of them are its nodes, {}", kEndKeys)));
  }
  const Columns sources = columns_called(reader, {"source", "src", "from"});
  const Columns targets = columns_called(reader, {"target", "dst", "to", "destination"});
  if (!has_keys && !sources.empty() && !targets.empty()) {
    return {sources[0], targets[0]};
  }
  if (has_keys || keys.detect) {
    return detect_ends(reader, keys);
  }
  return reader.has_header() && reader.header().cell(0).empty() ? EdgeColumns{1, 2} : EdgeColumns{};
}

// Any column but an ID may hold weights, features or the actual nodes.
void describe_ends(const table::TableReader& reader, const GraphFiles& keys,
                   const EdgeColumns& ends, std::vector<std::string>& notes) {
  if (reader.leading_rows().empty()) {
    notes.push_back(table::warning_at(reader.path(), 0, "the table has no edges"));
    return;
  }
  Columns unused = all_columns(reader);
  std::erase_if(unused, [&](std::size_t c) {
    const NodeName name = node_name(reader, c);
    return c == ends.source || c == ends.target || name == NodeName::kIndex ||
           name == NodeName::kId ||
           table::is_one_of(reader.header().cell(c), {"edge", "edgeid", "eid", "linkid"});
  });
  const std::string taken =
      fmt::format("source: {}; target: {}", column_titles(reader, {ends.source}),
                  column_titles(reader, {ends.target}));
  if (!unused.empty() && (keys.source_column.empty() || keys.target_column.empty())) {
    notes.push_back(reader.doubt(
        first_line(reader),
        fmt::format(
            "the graph models use no edge weights or features, such as {}; to train without "
            "them, {} ({})",
            column_titles(reader, unused), kEndKeys, taken)));
  } else if (reader.width() > 2) {
    notes.push_back(table::note_at(reader.path(), 0, taken + "; the other columns are ignored"));
  }
}

// Without features any names are nodes, and so are those of a header that was not recognized.
bool first_edge_may_be_header(const table::TableReader& reader, const GraphParts& parts) {
  if (reader.has_header() || parts.edges.empty()) {
    return false;
  }
  const auto is_stray = [&](Node node) {
    return !table::parse_number(parts.ids.id(node)) &&
           std::none_of(parts.edges.begin() + 1, parts.edges.end(), [&](const auto& edge) {
             return edge.first == node || edge.second == node;
           });
  };
  return is_stray(parts.edges[0].first) && is_stray(parts.edges[0].second);
}

}  // namespace

std::vector<std::string> ids_in_edges(const GraphTables& tables, int64_t max_rows) {
  table::TableReader reader({tables.edges}, tables.edge_format);
  const EdgeColumns ends = edge_columns(reader, tables.keys);
  std::unordered_set<std::string> ids;
  for (table::Row row; max_rows > 0 && reader.next(row); --max_rows) {
    ids.insert(id_in(reader, row, ends.source));
    ids.insert(id_in(reader, row, ends.target));
  }
  return {ids.begin(), ids.end()};
}

int64_t read_edge_table(const GraphTables& tables, GraphParts& parts) {
  NodeTable edges(tables.edges, tables.edge_format, parts.ids, &tables.keys);
  const EdgeColumns ends = edge_columns(edges.reader(), tables.keys);
  describe_ends(edges.reader(), tables.keys, ends, parts.notes);
  int64_t num_rows = 0;
  for (table::Row row; edges.next(row); ++num_rows) {
    const std::optional<Node> source = edges.node(row, ends.source);
    if (const std::optional<Node> target = source ? edges.node(row, ends.target) : std::nullopt) {
      parts.edges.emplace_back(*source, *target);
    }
  }
  edges.finish(parts.notes);
  if (tables.features.empty() && !tables.edge_format.header &&
      first_edge_may_be_header(edges.reader(), parts)) {
    parts.notes.push_back(edges.reader().doubt(first_line(edges.reader()),
                                               "cannot tell whether this row is a header or an "
                                               "edge; set data.edge_header to true or false"));
  }
  return num_rows;
}

}  // namespace millrace::gnn::internal
