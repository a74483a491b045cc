#include "millrace/methods/gnn/arrays.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <functional>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/safetensors_header.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/feature_writer.h"
#include "millrace/methods/gnn/internal/graph_builder.h"

namespace millrace::gnn {
namespace {

constexpr std::array<const char*, 3> kMaskNames = {"train_mask", "val_mask", "test_mask"};

// Called for the rows of x in turn.
using NextRow = std::function<void(std::span<float> row)>;

Error array_error(const char* name, std::string message) {
  return Error(ErrorCode::kInvalidArgument, std::move(message)).at_key(name);
}

internal::Edges checked_edges(std::span<const int64_t> edge_index, int64_t num_nodes) {
  if (edge_index.size() % 2 != 0) {
    throw array_error("edge_index", "expected the shape [2, edges]");
  }
  internal::Edges edges(edge_index.size() / 2);
  for (std::size_t i = 0; i < edges.size(); ++i) {
    const int64_t a = edge_index[i];
    const int64_t b = edge_index[edges.size() + i];
    if (std::min(a, b) < 0 || std::max(a, b) >= num_nodes) {
      throw array_error(
          "edge_index",
          fmt::format("edge {} joins nodes {} and {}, but the nodes are numbered 0 to {}", i, a, b,
                      num_nodes - 1));
    }
    edges[i] = {static_cast<Node>(a), static_cast<Node>(b)};
  }
  return edges;
}

std::vector<int32_t> checked_labels(std::span<const int64_t> y) {
  std::vector<int32_t> labels;
  for (const int64_t label : y) {
    if (label >= kMaxClasses) {
      throw array_error("y",
                        fmt::format("node {} has label {}; number the classes from 0, below {}",
                                    labels.size(), label, format_count(kMaxClasses)));
    }
    labels.push_back(label < 0 ? kUnlabelled : static_cast<int32_t>(label));
  }
  return labels;
}

std::vector<internal::NodeSet> checked_sets(const GraphArrays& arrays) {
  const std::array<Mask, 3> masks = {arrays.train_mask, arrays.val_mask, arrays.test_mask};
  std::vector<internal::NodeSet> sets;
  for (std::size_t i = 0; i < masks.size(); ++i) {
    if (!masks[i]) {
      continue;
    }
    const std::span<const uint8_t> mask = *masks[i];
    if (mask.size() != arrays.y.size()) {
      throw array_error(kMaskNames[i],
                        fmt::format("expected a value for each of the {} nodes, found {}",
                                    arrays.y.size(), mask.size()));
    }
    sets.resize(mask.size(), internal::NodeSet::kNone);
    for (std::size_t node = 0; node < mask.size(); ++node) {
      if (mask[node] == 0) {
        continue;
      }
      if (sets[node] != internal::NodeSet::kNone) {
        throw array_error(kMaskNames[i],
                          fmt::format("node {} is also in the {} set; keep it in one", node,
                                      internal::set_name(sets[node])));
      }
      sets[node] = internal::kNodeSets[i];
    }
  }
  return sets;
}

// Does not use arrays.x.
LoadedGraph checked_graph(const GraphArrays& arrays, int64_t width, const NextRow& next_row,
                          const LoadOptions& options) {
  const int64_t num_nodes = std::ssize(arrays.y);
  if (num_nodes < 1 || num_nodes > kMaxNodes || width < 1 || width > kMaxFeatures) {
    throw array_error(
        "x", fmt::format("expected 1 to {} nodes with 1 to {} features, found {} with {}",
                         format_count(kMaxNodes), format_count(kMaxFeatures), num_nodes, width));
  }
  internal::GraphParts parts;
  parts.edges = checked_edges(arrays.edge_index, num_nodes);
  parts.labels = checked_labels(arrays.y);
  parts.sets = checked_sets(arrays);
  internal::FeatureWriter writer(width);
  std::vector<float> row(width);
  for (int64_t node = 0; node < num_nodes; ++node) {
    next_row(row);
    const auto bad = std::ranges::find_if(row, [](float value) { return !std::isfinite(value); });
    if (bad != row.end()) {
      throw array_error(
          "x", fmt::format("feature {} of node {} is {}; replace it by a finite float32 number",
                           bad - row.begin(), node, *bad));
    }
    writer.add(row);
  }
  std::move(writer).finish(options, {}, parts);
  return internal::build_graph(std::move(parts), options.split, options.stored);
}

class ArrayFile {
 public:
  explicit ArrayFile(const std::string& path) : stream_(path, std::ios::binary) {
    std::error_code failure;
    const uint64_t size = std::filesystem::file_size(path, failure);
    if (failure || !stream_) {
      throw Error(ErrorCode::kBadFile, "cannot be opened; check the path");
    }
    const auto read_at = [this](uint64_t offset, std::size_t bytes, void* out) {
      stream_.seekg(static_cast<std::streamoff>(offset));
      read_bytes(bytes, out);
    };
    entries_ = read_safetensors_header(size, read_at, path);
  }

  bool has(const char* name) const { return find(name) != entries_.end(); }

  void reject_unused_arrays() const {
    for (const SafetensorsEntry& entry : entries_) {
      if (entry.name != "edge_index" && entry.name != "x" && entry.name != "y" &&
          std::ranges::find(kMaskNames, entry.name) == kMaskNames.end()) {
        throw array_error(entry.name.c_str(),
                          fmt::format("the graph models use only edge_index, x, y, {}; remove the "
                                      "array to train without it",
                                      fmt::join(kMaskNames, ", ")));
      }
    }
  }

  // The next reads are of this array.
  const SafetensorsEntry& open(const char* name) {
    if (!has(name)) {
      throw array_error(name, "the file has no such array; a graph needs edge_index, x and y");
    }
    stream_.seekg(find(name)->begin);
    return *find(name);
  }

  // Fills `out` with the next elements, which are stored as `Stored`.
  template <typename Stored, typename T>
  void read(std::span<T> out) {
    constexpr std::size_t kPieceElements = 1 << 16;
    for (std::size_t done = 0; done < out.size(); done += kPieceElements) {
      std::vector<Stored> piece(std::min(kPieceElements, out.size() - done));
      read_bytes(piece.size() * sizeof(Stored), piece.data());
      std::ranges::copy(piece, out.data() + done);
    }
  }

 private:
  std::vector<SafetensorsEntry>::const_iterator find(const char* name) const {
    return std::ranges::find(entries_, name, &SafetensorsEntry::name);
  }

  void read_bytes(std::size_t bytes, void* out) {
    if (!stream_.read(static_cast<char*>(out), static_cast<std::streamsize>(bytes))) {
      throw Error(ErrorCode::kBadFile, "cannot be read to its end");
    }
  }

  std::ifstream stream_;
  std::vector<SafetensorsEntry> entries_;
};

Error unexpected_array(const SafetensorsEntry& entry, const std::string& expected) {
  return array_error(entry.name.c_str(), fmt::format("expected {}, found {} [{}]", expected,
                                                     entry.dtype, fmt::join(entry.shape, ", ")));
}

// Of an array that has just been opened.
std::vector<int64_t> read_integers(ArrayFile& file, const SafetensorsEntry& entry) {
  std::vector<int64_t> values((entry.end - entry.begin) / entry.element_bytes);
  const std::span<int64_t> out = values;
  if (entry.dtype == "I64") {
    file.read<int64_t>(out);
  } else if (entry.dtype == "I32") {
    file.read<int32_t>(out);
  } else if (entry.dtype == "I16") {
    file.read<int16_t>(out);
  } else if (entry.dtype == "I8") {
    file.read<int8_t>(out);
  } else if (entry.dtype == "U8" || entry.dtype == "BOOL") {
    file.read<uint8_t>(out);
  } else {
    throw unexpected_array(entry, "integers");
  }
  return values;
}

std::vector<int64_t> read_per_node(ArrayFile& file, const char* name, int64_t num_nodes) {
  const SafetensorsEntry& entry = file.open(name);
  if (entry.shape != std::vector{num_nodes} && entry.shape != std::vector<int64_t>{num_nodes, 1}) {
    throw unexpected_array(entry, fmt::format("one value for each of the {} rows of x", num_nodes));
  }
  return read_integers(file, entry);
}

Mask read_mask(ArrayFile& file, const char* name, int64_t num_nodes,
               std::vector<uint8_t>& storage) {
  if (!file.has(name)) {
    return std::nullopt;
  }
  for (const int64_t value : read_per_node(file, name, num_nodes)) {
    storage.push_back(value != 0 ? 1 : 0);
  }
  return storage;
}

LoadedGraph graph_of(ArrayFile& file, const LoadOptions& options) {
  const SafetensorsEntry& x = file.open("x");
  if (x.shape.size() != 2 || (x.dtype != "F32" && x.dtype != "F64")) {
    throw unexpected_array(x, "F32 or F64 [nodes, features]");
  }
  const SafetensorsEntry& edges = file.open("edge_index");
  if (edges.shape.size() != 2 || edges.shape[0] != 2) {
    throw unexpected_array(edges, "the shape [2, edges]");
  }
  const std::vector<int64_t> edge_index = read_integers(file, edges);
  const std::vector<int64_t> y = read_per_node(file, "y", x.shape[0]);
  std::array<std::vector<uint8_t>, 3> masks;
  const GraphArrays arrays{.edge_index = edge_index,
                           .y = y,
                           .train_mask = read_mask(file, kMaskNames[0], x.shape[0], masks[0]),
                           .val_mask = read_mask(file, kMaskNames[1], x.shape[0], masks[1]),
                           .test_mask = read_mask(file, kMaskNames[2], x.shape[0], masks[2])};
  file.open("x");
  const auto next_row = [&](std::span<float> row) {
    x.dtype == "F32" ? file.read<float>(row) : file.read<double>(row);
  };
  return checked_graph(arrays, x.shape[1], next_row, options);
}

}  // namespace

LoadedGraph graph_from_arrays(const GraphArrays& arrays, const LoadOptions& options) {
  if (arrays.y.empty() || arrays.x.size() % arrays.y.size() != 0) {
    throw array_error("x",
                      fmt::format("expected a row for each of the {} labels in y, found {} values",
                                  arrays.y.size(), arrays.x.size()));
  }
  const float* next = arrays.x.data();
  const auto next_row = [&next](std::span<float> row) {
    std::copy_n(next, row.size(), row.begin());
    next += row.size();
  };
  return checked_graph(arrays, std::ssize(arrays.x) / std::ssize(arrays.y), next_row, options);
}

LoadedGraph read_graph_arrays(const std::string& path, const LoadOptions& options, bool strict) {
  try {
    ArrayFile file(path);
    LoadedGraph loaded = graph_of(file, options);
    if (strict) {
      file.reject_unused_arrays();
    }
    return loaded;
  } catch (Error& error) {
    error.in_file(path);
    throw;
  }
}

}  // namespace millrace::gnn
