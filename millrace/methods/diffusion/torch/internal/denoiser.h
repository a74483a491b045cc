// Consecutive blocks of a diffusion transformer with their weights, run on a range of tokens.
#pragma once

#include <cstdint>
#include <functional>
#include <vector>

#include "millrace/methods/diffusion/torch/diffusion.h"
#include "millrace/methods/diffusion/torch/sampling.h"

namespace millrace::internal {

// Takes the keys and values that a block has just computed, contiguous [B, n, 2 width], and returns
// those to attend to, [B, tokens of the image, 2 width].
using KeyValueSource = std::function<at::Tensor(int64_t block, const at::Tensor& fresh)>;

class Denoiser {
 public:
  // The embeddings belong to the first block and the projection to the last. The model must outlive
  // this.
  Denoiser(const Model& model, RowRange blocks, const ParameterReader& read);

  // `input` holds these tokens of the model's input, or of the previous block's output.
  at::Tensor forward(const at::Tensor& input, RowRange tokens, const KeyValueSource& source) const;

  const Diffusion& diffusion() const { return *diffusion_of(*model_); }
  int64_t parameter_bytes() const;

 private:
  const Model* model_;
  int64_t first_block_;
  int first_layer_;
  std::vector<Tensors> weights_;  // per layer
};

inline at::Tensor select_tokens(const at::Tensor& sequences, RowRange tokens) {
  return sequences.narrow(1, tokens.begin, tokens.end - tokens.begin);
}

}  // namespace millrace::internal
