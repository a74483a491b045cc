// A table whose cells refer to nodes: edges, labels, or a list of nodes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/methods/gnn/files.h"
#include "millrace/methods/gnn/internal/column_names.h"

namespace millrace::gnn::internal {

int first_line(const table::TableReader& reader);  // of the header, or else of the data
// Whether the column's leading values are whole numbers or text, and hardly repeat.
bool may_hold_ids(const table::TableReader& reader, std::size_t column);
const std::string& id_in(const table::TableReader& reader, const table::Row& row,
                         std::size_t column);  // not empty

// Errors are Error(kBadFile) with file and line.
class NodeTable {
 public:
  // `keys` is null for a file that is no part of the dataset. It and `ids` must outlive this.
  NodeTable(const std::string& path, const table::TableOptions& format, const NodeIds& ids,
            const GraphFiles* keys);

  const table::TableReader& reader() const { return reader_; }
  bool next(table::Row& row);  // it may lack its last cells

  // Which of `columns`, of which there is at least one, holds the nodes.
  std::size_t node_column(const Columns& columns) const;
  // Nothing if the node is unknown and such rows are skipped.
  std::optional<Node> node(const table::Row& row, std::size_t column);

  // Call after the last row. Reports what was skipped.
  void finish(std::vector<std::string>& notes) const;

 private:
  bool holds_nodes(std::size_t column) const;
  bool precedes_data(const table::Row& row) const;
  std::string unknown_node(const std::string& id) const;

  table::TableReader reader_;
  const NodeIds& ids_;
  const GraphFiles* keys_;
  int64_t num_rows_ = 0;
  int64_t num_skipped_ = 0;
  int first_skipped_line_ = 0;
  std::string first_skipped_id_;
};

}  // namespace millrace::gnn::internal
