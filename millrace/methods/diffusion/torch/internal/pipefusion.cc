// Fang et al., "PipeFusion: Patch-level Pipeline Parallelism for Diffusion Transformers Inference",
// NeurIPS 2025. Each rank holds some blocks, and patches of the image stream through them. A patch
// attends to this step's keys and values of itself and earlier patches, and to the previous step's
// of later ones. Rank 0 updates each patch as its velocity returns, so steps overlap.
//
// Reconstructed from the description in the authors' repository, xDiT.
#include "millrace/methods/diffusion/torch/internal/sampling_rank.h"
#include "millrace/methods/diffusion/torch/patch_schedule.h"

namespace millrace::internal {
namespace {

// The last rank's successor is rank 0.
void forward_patch(SamplingRank& rank, const PatchPass& pass, int64_t index,
                   const at::Tensor& input) {
  const auto cached = [&](int64_t block, const at::Tensor& fresh) {
    rank.write_cache(block, pass.step, pass.tokens, fresh);
    return rank.read_cache(block, pass.step, pass.tokens);
  };
  rank.send((rank.number() + 1) % rank.num_ranks(), index, /*block=*/0,
            rank.denoiser().forward(input, pass.tokens, cached));
}

at::Tensor run_first_stage(SamplingRank& rank, const std::vector<PatchPass>& passes) {
  at::Tensor latents = rank.initial_latents();
  std::size_t finished = 0;
  const auto finish_passes = [&](std::size_t count) {
    for (; finished < count; ++finished) {
      const at::Tensor velocity =
          rank.receive(rank.num_ranks() - 1, static_cast<int64_t>(finished), /*block=*/0);
      rank.euler_step(select_tokens(latents, passes[finished].tokens), velocity);
    }
  };
  int64_t index = 0;
  for (const PatchPass& pass : passes) {
    finish_passes(pass.prerequisites);
    const at::Tensor input = rank.model_input(select_tokens(latents, pass.tokens), pass.step);
    forward_patch(rank, pass, index++, input);
  }
  finish_passes(passes.size());
  return latents;
}

}  // namespace

at::Tensor sample_by_pipefusion(SamplingRank& rank) {
  const SamplingOptions& options = rank.options();
  const std::vector<PatchPass> passes = patch_schedule(rank.diffusion().tokens(), options.patches,
                                                       options.steps, options.warmup_steps);
  if (rank.number() == 0) {
    return run_first_stage(rank, passes);
  }
  int64_t index = 0;
  for (const PatchPass& pass : passes) {
    const at::Tensor input = rank.receive(rank.number() - 1, index, /*block=*/0);
    forward_patch(rank, pass, index++, input);
  }
  return {};
}

}  // namespace millrace::internal
