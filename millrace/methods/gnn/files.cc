#include "millrace/methods/gnn/files.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <iterator>
#include <limits>
#include <optional>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/methods/gnn/internal/graph_folder.h"
#include "millrace/methods/gnn/internal/identity_features.h"

namespace millrace::gnn {
namespace {

// Of the Open Graph Benchmark, which gives one count per graph in a file beside the table.
void check_count(const std::filesystem::path& table_path, std::string_view stem, int64_t found) {
  const std::optional<std::string> path = internal::find_table(table_path.parent_path(), {stem});
  if (!path) {
    return;
  }
  const table::TableReader reader({*path}, {.rows = {.skip_comments = true}});
  const std::vector<table::Row>& rows = reader.leading_rows();
  if (rows.size() > 1) {
    throw reader.error(rows[1].line,
                       "expected one graph, found several; only node classification is supported");
  }
  const table::Row stated = rows.empty() ? table::Row() : rows[0];
  if (table::parse_whole_number(stated.cell(0)) != found) {
    throw reader.error(
        stated.line,
        fmt::format("the count is {}, but {} has {}; copy the files again",
                    in_quotes(stated.cell(0)), table_path.string(), counted(found, "row")));
  }
}

NodeIds nodes_of_edges_and_labels(const internal::GraphTables& tables) {
  std::vector<std::string> ids =
      internal::ids_in_edges(tables, std::numeric_limits<int64_t>::max());
  const NodeIds linked(ids);
  internal::LabelledNodes labelled = internal::labelled_nodes_in(tables, linked);
  if (labelled.ids.empty()) {
    NodeIds rows(labelled.num_rows);
    for (Node node = 0; node < linked.size(); ++node) {
      if (!rows.find(linked.id(node))) {
        throw Error(ErrorCode::kBadFile,
                    fmt::format("the rows are the labels of nodes 0 to {}, but the edges have node "
                                "{}; add a column of nodes",
                                rows.size() - 1, in_quotes(linked.id(node))))
            .in_file(tables.labels);
      }
    }
    return rows;
  }
  const auto is_linked = [&](const std::string& id) { return linked.find(id).has_value(); };
  if (!ids.empty() && std::ranges::none_of(labelled.ids, is_linked)) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("no labelled node, such as {}, is in the edges, whose nodes are like "
                            "{}; see data.node_column",
                            in_quotes(labelled.ids[0]), in_quotes(linked.id(0))))
        .in_file(tables.labels);
  }
  std::ranges::move(labelled.ids, std::back_inserter(ids));
  return NodeIds(std::move(ids));
}

// Such as a typing error, a missing value or a row of totals.
void warn_of_stray_ids(const NodeIds& ids, std::vector<std::string>& notes) {
  std::vector<Node> named;
  for (Node node = 0; ids.has_names() && node < ids.size(); ++node) {
    if (table::is_missing(ids.id(node))) {
      notes.push_back(
          fmt::format("warning: {} is read as a node; remove its rows if it marks a missing value",
                      in_quotes(ids.id(node))));
    } else if (!table::parse_whole_number(ids.id(node))) {
      named.push_back(node);
    }
  }
  const auto is_number = [&](Node node) {
    return table::parse_any_number(ids.id(node)).has_value();
  };
  if (!named.empty() && std::ssize(named) < ids.size() &&
      (5 * std::ssize(named) <= ids.size() || std::ranges::all_of(named, is_number))) {
    notes.push_back(
        fmt::format("warning: {} is read as a node, though {} of the {} IDs are whole numbers",
                    in_quotes(ids.id(named[0])), format_count(ids.size() - std::ssize(named)),
                    format_count(ids.size())));
  }
}

}  // namespace

LoadedGraph read_graph_files(const GraphFiles& files, const LoadOptions& options) {
  const internal::GraphTables tables = internal::find_graph_tables(files);
  const internal::SetTables sets = internal::find_set_tables(files);

  internal::GraphParts parts;
  internal::FeatureRows rows;
  if (tables.features.empty()) {
    parts.ids = nodes_of_edges_and_labels(tables);
    internal::set_identity_features(parts.ids.size(), parts);
    internal::read_label_table(tables, rows, parts);
  } else {
    rows = internal::read_feature_table(tables, options, parts);
    check_count(tables.features, "num-node-list", parts.ids.size());
    internal::read_label_table(tables, rows, parts);
    if (options.stored == nullptr) {
      internal::warn_of_label_among_features(tables.features, rows, parts);
    }
  }
  warn_of_stray_ids(parts.ids, parts.notes);
  const int64_t num_edges = internal::read_edge_table(tables, parts);
  if (std::filesystem::path(tables.edges).filename().string().starts_with("edge.")) {
    check_count(tables.edges, "num-edge-list", num_edges);
  }
  for (std::size_t i = 0; i < sets.size(); ++i) {
    if (sets[i]) {
      internal::read_set_table(*sets[i], tables.keys, rows, internal::kNodeSets[i], parts);
    }
  }
  return internal::build_graph(std::move(parts), options.split, options.stored);
}

}  // namespace millrace::gnn
