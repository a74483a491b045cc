// Finds the labels, and the nodes that they belong to, among the columns of a table.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <vector>

#include "millrace/methods/gnn/internal/node_table.h"

namespace millrace::gnn::internal {

struct LabelColumns {
  std::optional<std::size_t> node = {};  // nothing: there is a row per node
  std::size_t label = 0;
};

// The column that data.label_column or a usual header names.
std::optional<std::size_t> named_label_column(const table::TableReader& reader,
                                              const GraphFiles& keys,
                                              std::vector<std::string>& notes);

// Of a table without features. Throws Error(kBadFile) if several columns fit.
LabelColumns find_label_columns(const NodeTable& labels, const GraphFiles& keys,
                                std::vector<std::string>& notes);

}  // namespace millrace::gnn::internal
