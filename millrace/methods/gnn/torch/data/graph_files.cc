// A graph for node classification, from text tables or from arrays in a safetensors file.
#include <fmt/format.h>

#include <memory>
#include <utility>

#include "millrace/base/paths.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/arrays.h"
#include "millrace/methods/gnn/files.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/methods/gnn/torch/data/random_split.h"
#include "millrace/tools/readers/internal/data_path.h"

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

// `stored` may be null.
DataSplits load_graph_files(Reader& options, uint64_t seed, const gnn::GraphEncoding* stored) {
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
                              .detect = options.boolean("detect", true),
                              .edge_format = table::read_table_format(options, "edge_"),
                              .label_format = table::read_table_format(options, "label_"),
                              .split_format = table::read_table_format(options, "split_")};
  const bool has_arrays = has_suffix(path, ".safetensors");
  if (has_arrays || !files.detect) {
    refuse_column_keys(options, has_arrays ? "a .safetensors file" : "data.detect = false");
  }
  const gnn::LoadOptions load{read_row_normalization(options),
                              internal::read_random_split(options, seed), stored};
  if (!has_arrays) {
    return graph_splits(gnn::read_graph_files(files, load));
  }
  if (!files.features.empty() || !files.labels.empty() || !files.split.empty()) {
    throw options.error("path",
                        "a .safetensors file holds the whole graph; remove data.features, "
                        "data.labels and data.split");
  }
  return graph_splits(gnn::read_graph_arrays(files.path, load, files.edge_format.strict));
}

// Only the datasets that load() returns know the nodes, and can read a list of them.
class StoredGraphEncoding final : public Preprocessor {
 public:
  explicit StoredGraphEncoding(gnn::GraphEncoding encoding) : encoding_(std::move(encoding)) {}

  Value describe() const override { return describe_graph_encoding(encoding_); }

  InputSamples read(const std::string& file) const override {
    throw Error(ErrorCode::kInvalidArgument, "load the graph before reading a list of its nodes")
        .in_file(file);
  }

  std::optional<DataSplits> load(Reader& options, uint64_t seed) const override {
    return load_graph_files(options, seed, &encoding_);
  }

 private:
  gnn::GraphEncoding encoding_;
};

}  // namespace

DataSplits graph_files(Reader& options, uint64_t seed) {
  return load_graph_files(options, seed, nullptr);
}

// Null for a run that stored no encoding.
std::unique_ptr<Preprocessor> restore_graph_files(Reader& description) {
  if (!description.has("classes")) {
    return nullptr;
  }
  return std::make_unique<StoredGraphEncoding>(gnn::graph_encoding_from(description));
}

}  // namespace millrace
