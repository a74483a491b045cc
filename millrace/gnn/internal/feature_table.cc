// A row per node: in the nodes' order, or in any order if the header names a column of nodes.
#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/gnn/internal/feature_writer.h"
#include "millrace/gnn/internal/graph_tables.h"
#include "millrace/gnn/internal/table_reader.h"

namespace millrace::gnn::internal {
namespace {

struct FeatureColumns {
  std::size_t total = 0;
  std::optional<std::size_t> node;
  std::vector<std::size_t> features;
};

struct NodeOnLine {
  Node node = 0;
  int line = 0;
};

// Leaves the table at its first row of data.
FeatureColumns find_feature_columns(TableReader& table) {
  const std::vector<std::string> header = table.take_header();
  FeatureColumns columns;
  columns.total = table.has_row() ? std::max(table.num_fields(), header.size()) : 0;
  for (std::size_t column = 0; column < columns.total; ++column) {
    const std::string name = column < header.size() ? header[column] : "unnamed";
    if (is_one_of(name, {"label", "class"})) {
      throw table.error(fmt::format(
          "the column {} would be a feature; move it to the table of labels", in_quotes(name)));
    }
    if (names_node_column(name) || (column == 0 && name.empty())) {
      columns.node = column;
    } else {
      columns.features.push_back(column);
    }
  }
  if (columns.features.empty() || std::ssize(columns.features) > kMaxFeatures) {
    throw table.error(fmt::format("expected a row of 1 to {} features for each node, found {}",
                                  format_count(kMaxFeatures), columns.features.size()));
  }
  return columns;
}

std::vector<Node> rows_of_nodes(const std::vector<NodeOnLine>& rows, const std::string& path) {
  std::vector<Node> row_of_node(rows.size(), -1);
  for (Node row = 0; row < std::ssize(rows); ++row) {
    const auto [node, line] = rows[row];
    if (node >= std::ssize(rows)) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("node {} is out of range; number the table's nodes 0 to {}", node,
                              rows.size() - 1))
          .in_file(path, line);
    }
    if (const Node earlier = std::exchange(row_of_node[node], row); earlier >= 0) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("node {} is also on line {}; keep one row", node, rows[earlier].line))
          .in_file(path, line);
    }
  }
  return row_of_node;
}

// Whether three or more values count up from 0 or 1, as the numbers of nodes or columns do.
class CountingTest {
 public:
  void add(float value) {
    first_ = size_ == 0 ? value : first_;
    counts_ =
        counts_ && (first_ == 0 || first_ == 1) && value == first_ + static_cast<float>(size_);
    ++size_;
  }
  bool counts() const { return counts_ && size_ >= 3; }

 private:
  float first_ = 0;
  int64_t size_ = 0;
  bool counts_ = true;
};

}  // namespace

int64_t read_feature_table(const std::string& path, Normalization normalization,
                           GraphParts& parts) {
  TableReader table(path);
  const FeatureColumns columns = find_feature_columns(table);
  FeatureWriter writer(std::ssize(columns.features));
  std::vector<NodeOnLine> nodes;
  std::vector<float> row(columns.features.size());
  CountingTest first_row;
  CountingTest first_column;
  for (; table.has_row(); table.advance()) {
    if (table.num_fields() != columns.total) {
      throw table.error(fmt::format("expected {} values as in the first row, found {}",
                                    columns.total, table.num_fields()));
    }
    if (writer.num_rows() == kMaxNodes) {
      throw table.error(fmt::format("a graph may have at most {} nodes", format_count(kMaxNodes)));
    }
    std::ranges::transform(columns.features, row.begin(),
                           [&](std::size_t column) { return table.finite_number(column); });
    if (columns.node) {
      nodes.push_back({table.node(*columns.node, kMaxNodes), table.line()});
    } else if (writer.num_rows() == 0) {
      std::ranges::for_each(row, [&](float value) { first_row.add(value); });
    }
    first_column.add(row[0]);
    writer.add(row);
  }
  if (first_row.counts()) {
    parts.notes.push_back(fmt::format(
        "warning: the first row of {} is read as node 0; remove it if it numbers the columns",
        path));
  }
  if (first_column.counts() && !columns.node) {
    parts.notes.push_back(
        fmt::format("warning: the first column of {} is read as a feature; if it "
                    "numbers the nodes, name it `node` in a header",
                    path));
  }
  const int64_t num_nodes = writer.num_rows();
  std::move(writer).finish(normalization, rows_of_nodes(nodes, path), parts);
  return num_nodes;
}

}  // namespace millrace::gnn::internal
