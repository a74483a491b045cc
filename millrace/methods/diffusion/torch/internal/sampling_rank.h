// What a sampling method works with on one rank: its blocks, their cached keys and values, the
// Euler sampler and counted messages. Use one from one thread.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "millrace/methods/diffusion/torch/internal/denoiser.h"

namespace millrace::internal {

class SamplingRank {
 public:
  // `noise` is [images, tokens, token elements]. The options must outlive this.
  SamplingRank(Denoiser denoiser, std::unique_ptr<Communicator> communicator,
               const SamplingOptions& options, at::Tensor noise, at::Tensor labels);

  int number() const { return communicator_->rank(); }
  int num_ranks() const { return communicator_->world_size(); }
  const SamplingOptions& options() const { return *options_; }
  const Denoiser& denoiser() const { return denoiser_; }
  const Diffusion& diffusion() const { return denoiser_.diffusion(); }
  SamplingUsage usage() const;

  // Latents are the noisy images as tokens. The last two take any range of their tokens.
  at::Tensor initial_latents() const { return noise_.clone(); }
  at::Tensor model_input(const at::Tensor& latents, int64_t step) const;
  void euler_step(const at::Tensor& latents, const at::Tensor& velocity) const;  // in place

  // Overwrites some tokens' keys and values in a block's cache with those made in `step`.
  void write_cache(int64_t block, int64_t step, RowRange tokens, const at::Tensor& keys_and_values);
  // The whole cache, for the queries of `tokens` in `step`.
  at::Tensor read_cache(int64_t block, int64_t step, RowRange tokens) const;

  // Messages match by peer, `index` and `block`. A send does not wait for the receiver.
  void send(int to, int64_t index, int64_t block, const at::Tensor& tensor);
  at::Tensor receive(int from, int64_t index, int64_t block);

 private:
  struct BlockCache {
    at::Tensor keys_and_values;  // [images, tokens, 2 width]
    std::vector<int64_t> steps;  // per token: the step that made them
  };

  Denoiser denoiser_;
  std::unique_ptr<Communicator> communicator_;
  const SamplingOptions* options_;
  at::Tensor noise_;
  at::Tensor labels_;
  std::map<int64_t, BlockCache> caches_;
  int64_t sent_bytes_ = 0;
  int64_t received_bytes_ = 0;
};

// The parallel methods. Every rank calls one; rank 0 returns the final latents.
at::Tensor sample_by_pipefusion(SamplingRank& rank);
at::Tensor sample_by_distrifusion(SamplingRank& rank);

}  // namespace millrace::internal
