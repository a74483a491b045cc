// The auxiliary classifier that ends a block in local learning: average pooling, a linear layer and
// cross-entropy. It is a layer whose forward passes its inputs on. Its backward ignores the
// gradient of its outputs and returns that of its own loss, so evaluation never runs the
// classifier, and in a pipeline the block's output is sent before it runs.
//
// Source: Guo et al., PPLL, arXiv:2411.12780. The head's architecture is our reconstruction.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/model/layer.h"

namespace millrace {

struct LocalHeadSpec {
  std::string name;
  std::string after;            // the layer whose outputs it takes
  std::size_t features = 0;     // the one of them that it classifies
  std::vector<int64_t> pooled;  // channels, height and width after pooling; see pooled_shape()
  int64_t classes = 0;
  // Which of the model's inputs holds the labels. Unset: they are LayerContext::target.
  std::optional<std::size_t> labels{};
};

// An image [C, H, W] is pooled to at most `pool` x `pool`, a sequence [T, D] is averaged over T,
// and a vector stays as it is. Empty for other shapes.
std::vector<int64_t> pooled_shape(const std::vector<int64_t>& sample_shape, int64_t pool);

// Takes the `num_passed` outputs of the layer before it, then `num_batch_inputs` of the model's.
LayerPtr local_head(LocalHeadSpec spec, std::size_t num_passed, std::size_t num_batch_inputs);

}  // namespace millrace
