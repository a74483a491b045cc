// A graph for node classification, from text tables or from arrays in a safetensors file.
#include <fmt/format.h>

#include "millrace/base/text.h"
#include "millrace/data/graph_dataset.h"
#include "millrace/data/internal/data_path.h"
#include "millrace/data/internal/random_split.h"
#include "millrace/gnn/arrays.h"
#include "millrace/gnn/files.h"

namespace millrace {
namespace {

gnn::Normalization read_row_normalization(Reader& options) {
  const std::string name = options.text("normalize", "auto");
  if (name == "auto") {
    return gnn::Normalization::kAuto;
  }
  if (name != "rows" && name != "none") {
    throw options.error("normalize",
                        fmt::format("expected auto, rows or none, found {}", in_quotes(name)));
  }
  return name == "rows" ? gnn::Normalization::kRows : gnn::Normalization::kNone;
}

}  // namespace

DataSplits graph_files(Reader& options, uint64_t seed) {
  const std::string path = options.text("path", "");
  if (path.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                "graph: set data.path to a graph's folder, edge list or .safetensors file")
        .at_key("data.path");
  }
  const gnn::GraphFiles files{.path = internal::absolute_data_path(path),
                              .features = options.text("features", ""),
                              .labels = options.text("labels", ""),
                              .split = options.text("split", "")};
  const gnn::LoadOptions load{read_row_normalization(options),
                              internal::read_random_split(options, seed)};
  if (!path.ends_with(".safetensors")) {
    return graph_splits(gnn::read_graph_files(files, load));
  }
  if (!files.features.empty() || !files.labels.empty() || !files.split.empty()) {
    throw options.error("path",
                        "a .safetensors file holds the whole graph; remove data.features, "
                        "data.labels and data.split");
  }
  return graph_splits(gnn::read_graph_arrays(files.path, load));
}

}  // namespace millrace
