// What a graph pass reads and rewrites. passes.def lists the passes.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Where a layer runs: on the CPU with Millrace's kernels or with libtorch's, or on a GPU.
enum class Target { kCpu, kCpuLibtorch, kDevice };

struct LayerVariant;

// A layer's graphs on their way to one target, and what passes tell the executor about them.
struct LoweredLayer : LayerGraphs {
  Target target = Target::kCpu;
  bool mixes_samples = false;       // Layer::mixes_samples()
  bool packs_on_devices = false;    // see LayerDefinition
  bool depends_on_strides = false;  // the executor must make the inputs contiguous
  bool has_channels_last = false;   // some value is expected to be channels-last
  bool has_chunked_loss = false;
  std::size_t num_row_inputs = 0;  // the last of a packed variant's inputs
  ValueSet image_gradients{};      // those of `gradients` that should be given channels-last
  ValueSet overwritten_buffers{};  // that the forward graph updates in place
  // Each returns an attention mask, which the executor supplies to the forward graph.
  std::vector<Graph> batch_masks{};
  // Their results are supplied too, and may be those of an earlier layer.
  std::vector<Graph> shared_graphs{};
  // Both or neither: a replacement for weight_gradient, and one for both backward graphs together.
  std::optional<Graph> joined_weight_gradient{};
  std::optional<Graph> joined_backward{};
  // Null for most layers. Shared, so that a copy of the layer compares equal to it.
  std::shared_ptr<LayerVariant> packed{};
  std::shared_ptr<LayerVariant> chunked{};

  bool operator==(const LoweredLayer&) const = default;
};

// Another form of a layer, which each forward pass may choose. It runs through the passes that
// follow the one that made it.
struct LayerVariant {
  LoweredLayer layer;
  // Of `packed`: returns both results of each millrace::live_rows, the variant's further inputs.
  Graph row_finder{};
  // Of `chunked`: whether to choose it. `values` holds the forward pass's inputs and weights.
  std::function<bool(const std::vector<at::Tensor>& values)> applies{};
};

// Checks that every value is defined once, and before it is read; that the weight gradient reads no
// weight; and that arguments fit their operators' schemas. Throws an Error at the first fault.
void verify_graphs(const LoweredLayer& layer);

// The values by role, and then the graphs. Variants are left out.
std::string dump_graphs(const LoweredLayer& layer);

}  // namespace millrace::internal
