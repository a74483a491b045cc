// What was fitted to a graph's data. A saved run applies it when it reads the graph again, so that
// features and classes keep their meaning if the graph has changed.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/tools/table/encoding.h"

namespace millrace::gnn {

struct GraphEncoding {
  int64_t num_features = 0;
  bool normalizes = false;                    // as Normalization::kRows
  std::optional<table::Encoding> features{};  // nothing for a plain matrix of numbers
  std::string node_digest{};  // of the IDs, if the features only tell the nodes apart
  std::vector<std::string> classes{};
};

// The JSON form, which docs/predict.md describes.
Value graph_encoding_to_value(const GraphEncoding& encoding);
GraphEncoding graph_encoding_from(Reader& reader);

}  // namespace millrace::gnn
