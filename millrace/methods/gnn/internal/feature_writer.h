// Keeps features in a nameless file in $TMPDIR, so that a process holds only the rows that it
// reads.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "millrace/base/scratch_file.h"
#include "millrace/methods/gnn/internal/graph_builder.h"

namespace millrace::gnn::internal {

// Throws Error(kNoSpace) or Error(kBadFile) if the file cannot be written.
class FeatureWriter {
 public:
  explicit FeatureWriter(int64_t width);

  int64_t num_rows() const { return std::ssize(checksums_); }
  void add(std::span<const float> row);  // finite values

  // Sets the features of `parts` and their digest. Node i has row i if `row_of_node` is empty.
  void finish(const LoadOptions& load, std::vector<Node> row_of_node, GraphParts& parts) &&;

 private:
  int64_t width_;
  ScratchFile file_;
  std::vector<uint32_t> checksums_;  // per row
  bool is_binary_ = true;
};

}  // namespace millrace::gnn::internal
