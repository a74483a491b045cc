// A graph for node classification, from text tables or from arrays in a safetensors file.
#include <fmt/format.h>

#include "millrace/base/paths.h"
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

std::optional<bool> read_skip_unknown_nodes(Reader& options) {
  const Value* value = options.raw("skip_unknown_nodes");
  if (value == nullptr || *value == Value::of("auto")) {
    return std::nullopt;
  }
  return options.boolean("skip_unknown_nodes");
}

void refuse_column_keys(Reader& options, const char* cause) {
  for (const char* key : {"id_column", "label_column", "node_column", "source_column",
                          "target_column", "columns", "drop_columns", "text_columns"}) {
    if (const Value* value = options.raw(key); value != nullptr && *value != Value::of("")) {
      throw options.error(key,
                          fmt::format("columns cannot be chosen with {}; remove the key", cause));
    }
  }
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
                              .split = options.text("split", ""),
                              .fit = table::read_fit_options(options),
                              .source_column = table::read_column_key(options, "source_column"),
                              .target_column = table::read_column_key(options, "target_column"),
                              .node_column = table::read_column_key(options, "node_column"),
                              .skip_unknown_nodes = read_skip_unknown_nodes(options),
                              .detect = options.boolean("detect", true)};
  const bool has_arrays = has_suffix(path, ".safetensors");
  if (has_arrays || !files.detect) {
    refuse_column_keys(options, has_arrays ? "a .safetensors file" : "data.detect = false");
  }
  const gnn::LoadOptions load{read_row_normalization(options),
                              internal::read_random_split(options, seed)};
  if (!has_arrays) {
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
