// The tables of node numbers: edges, and the sets of a split.
#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/gnn/internal/graph_tables.h"
#include "millrace/gnn/internal/table_reader.h"

namespace millrace::gnn::internal {
namespace {

// pandas writes its index first, without a name.
std::size_t first_named_column(const std::vector<std::string>& header) {
  return !header.empty() && header[0].empty() ? 1 : 0;
}

std::pair<std::size_t, std::size_t> end_columns(const std::vector<std::string>& header) {
  const auto column_of = [&](Names names) -> std::size_t {
    const auto is_named = [&](const std::string& name) { return is_one_of(name, names); };
    return std::ranges::find_if(header, is_named) - header.begin();
  };
  const std::size_t source = column_of({"source", "src", "from"});
  const std::size_t target = column_of({"target", "dst", "to", "destination"});
  if (std::max(source, target) < header.size()) {
    return {source, target};
  }
  return {first_named_column(header), first_named_column(header) + 1};
}

}  // namespace

void read_edge_table(const std::string& path, int64_t num_nodes, GraphParts& parts) {
  constexpr std::size_t kMaxUnnamedColumns = 4;  // with a weight and a time
  TableReader table(path);
  const std::vector<std::string> header = table.take_header();
  const auto [source, target] = end_columns(header);
  const std::size_t num_columns = std::max({header.size(), table.num_fields(), std::size_t{2}});
  if (num_columns > std::max(header.size(), kMaxUnnamedColumns)) {
    throw table.error(fmt::format("expected one edge per row, found {} values", num_columns));
  }
  if (!table.has_row()) {
    parts.notes.push_back(fmt::format("warning: {} has no edges", path));
  }
  if (table.num_fields() > first_named_column(header) + 2) {
    parts.notes.push_back(
        fmt::format("columns {} and {} of {} are the edges; the others are ignored", source + 1,
                    target + 1, path));
  }
  for (; table.has_row(); table.advance()) {
    if (table.num_fields() > num_columns) {
      throw table.error(fmt::format("expected {} values as in the first row, found {}", num_columns,
                                    table.num_fields()));
    }
    const Node from = table.node(source, num_nodes);
    parts.edges.emplace_back(from, table.node(target, num_nodes));
  }
}

void read_set_table(const std::string& path, int64_t num_nodes, NodeSet set, GraphParts& parts) {
  TableReader table(path);
  const std::size_t column = first_named_column(table.take_header());
  parts.sets.resize(num_nodes, NodeSet::kNone);
  for (; table.has_row(); table.advance()) {
    if (table.num_fields() > column + 1) {
      throw table.error(
          fmt::format("expected one node per row, found {} values", table.num_fields()));
    }
    const Node node = table.node(column, num_nodes);
    if (parts.sets[node] != NodeSet::kNone && parts.sets[node] != set) {
      throw table.error(fmt::format("node {} is also in the {} set; keep it in one", node,
                                    set_name(parts.sets[node])));
    }
    parts.sets[node] = set;
  }
}

}  // namespace millrace::gnn::internal
