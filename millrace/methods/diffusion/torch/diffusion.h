// What training and sampling share of a class-conditional diffusion transformer.
//
// The process is rectified flow (Liu et al., "Flow Straight and Fast", ICLR 2023): at time t in
// [0, 1] an image is (1 - t) image + t noise, and the model predicts the velocity, noise - image.
#pragma once

#include <any>
#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/model/loss.h"
#include "millrace/model/model.h"

namespace millrace {

// An image is a sequence of tokens: squares of `token_size` pixels, row by row.
struct Diffusion {
  static constexpr int64_t kTimeFrequencies = 8;

  int64_t channels = 0;
  int64_t token_rows = 0;
  int64_t token_columns = 0;
  int64_t token_size = 0;
  int64_t classes = 0;
  int64_t heads = 0;
  std::vector<int> block_starts{};  // the first layer of each transformer block

  int64_t blocks() const { return std::ssize(block_starts); }
  int64_t tokens() const { return token_rows * token_columns; }
  int64_t token_elements() const { return channels * token_size * token_size; }
  int64_t condition_elements() const { return 2 * kTimeFrequencies + classes; }
  TensorSpec input(at::ScalarType dtype) const;
  TensorSpec target(at::ScalarType dtype) const;

  // [B, channels, height, width] to [B, tokens, token_elements], and back.
  at::Tensor to_tokens(const at::Tensor& images) const;
  at::Tensor to_images(const at::Tensor& sequences) const;

  // The float64 tokens of one image of standard normal noise.
  at::Tensor noise(const RandomKey& key) const;

  // The model's input for any range of tokens [B, n, token_elements]. Each token is followed by
  // the cosines and sines of its sample's time, and by the one-hot class. `times` is float64 [B]
  // and `labels` int64 [B].
  at::Tensor conditioned(const at::Tensor& noisy, const at::Tensor& times,
                         const at::Tensor& labels) const;
};

// Null unless the model is trained on noised images.
inline const Diffusion* diffusion_of(const Model& model) {
  return std::any_cast<Diffusion>(&model.method_data);
}

// The mean squared error of a sample's velocity. It counts no predictions, so there is no accuracy.
std::unique_ptr<Loss> velocity_loss();

}  // namespace millrace
