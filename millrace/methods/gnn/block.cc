#include "millrace/methods/gnn/block.h"

#include <numeric>

namespace millrace::gnn {

Adjacency transpose(const Adjacency& adjacency, int64_t num_columns) {
  Adjacency transposed;
  transposed.offsets.assign(num_columns + 1, 0);
  for (const Node column : adjacency.columns) {
    ++transposed.offsets[column + 1];
  }
  std::partial_sum(transposed.offsets.begin(), transposed.offsets.end(),
                   transposed.offsets.begin());
  transposed.columns.resize(adjacency.columns.size());
  std::vector<int64_t> next = transposed.offsets;
  for (Node row = 0; row < adjacency.num_rows(); ++row) {
    for (const Node column : adjacency.row(row)) {
      transposed.columns[next[column]++] = row;
    }
  }
  return transposed;
}

}  // namespace millrace::gnn
