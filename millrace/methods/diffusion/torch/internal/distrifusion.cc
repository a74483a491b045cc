// Li et al., "DistriFusion: Distributed Parallel Inference for High-Resolution Diffusion Models",
// CVPR 2024, applied to a transformer. Each rank holds the whole model and one patch. It attends to
// its own fresh keys and values and to the other patches' of the previous step, so their all-gather
// overlaps a step of computation. Warm-up steps wait for the all-gather in every block.
//
// Reconstructed from its description as PipeFusion's baseline.
#include <ATen/ops/cat.h>

#include "millrace/methods/diffusion/torch/internal/sampling_rank.h"

namespace millrace::internal {
namespace {

RowRange patch_of_rank(const SamplingRank& rank, int number) {
  return rows_of_part(rank.diffusion().tokens(), number, rank.num_ranks());
}

void send_keys_and_values(SamplingRank& rank, int64_t block, int64_t step,
                          const at::Tensor& fresh) {
  for (int peer = 0; peer < rank.num_ranks(); ++peer) {
    if (peer != rank.number()) {
      rank.send(peer, step, block, fresh);
    }
  }
}

void receive_keys_and_values(SamplingRank& rank, int64_t block, int64_t step) {
  for (int peer = 0; peer < rank.num_ranks(); ++peer) {
    if (peer != rank.number()) {
      rank.write_cache(block, step, patch_of_rank(rank, peer), rank.receive(peer, step, block));
    }
  }
}

at::Tensor gather_keys_and_values(SamplingRank& rank, int64_t block, int64_t step,
                                  const at::Tensor& fresh) {
  const SamplingOptions& options = rank.options();
  const RowRange own = patch_of_rank(rank, rank.number());
  const bool is_warmup = step < options.warmup_steps;
  rank.write_cache(block, step, own, fresh);
  if (is_warmup || step + 1 < options.steps) {
    send_keys_and_values(rank, block, step, fresh);
  }
  // The first step after the warm-up finds its predecessor's in the cache.
  if (step != options.warmup_steps) {
    receive_keys_and_values(rank, block, is_warmup ? step : step - 1);
  }
  return rank.read_cache(block, step, own);
}

}  // namespace

at::Tensor sample_by_distrifusion(SamplingRank& rank) {
  const int64_t steps = rank.options().steps;
  const RowRange own = patch_of_rank(rank, rank.number());
  const at::Tensor latents = select_tokens(rank.initial_latents(), own);
  for (int64_t step = 0; step < steps; ++step) {
    const auto gathered = [&rank, step](int64_t block, const at::Tensor& fresh) {
      return gather_keys_and_values(rank, block, step, fresh);
    };
    const at::Tensor input = rank.model_input(latents, step);
    rank.euler_step(latents, rank.denoiser().forward(input, own, gathered));
  }
  if (rank.number() != 0) {
    rank.send(0, steps, /*block=*/0, latents);
    return {};
  }
  Tensors patches = {latents};
  for (int peer = 1; peer < rank.num_ranks(); ++peer) {
    patches.push_back(rank.receive(peer, steps, /*block=*/0));
  }
  return at::cat(patches, 1);
}

}  // namespace millrace::internal
