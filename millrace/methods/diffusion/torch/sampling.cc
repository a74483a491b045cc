#include "millrace/methods/diffusion/torch/sampling.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/stack.h>
#include <fmt/format.h>

#include <map>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/methods/diffusion/torch/diffusion.h"
#include "millrace/methods/diffusion/torch/internal/sampling_rank.h"
#include "millrace/methods/diffusion/torch/patch_schedule.h"
#include "millrace/runtime/stage/team.h"

namespace millrace {
namespace {

using internal::SamplingRank;

at::Tensor sample_serially(SamplingRank& rank) {
  at::Tensor latents = rank.initial_latents();
  const RowRange all = {0, rank.diffusion().tokens()};
  const auto fresh_only = [](int64_t /*block*/, const at::Tensor& fresh) { return fresh; };
  for (int64_t step = 0; step < rank.options().steps; ++step) {
    const at::Tensor input = rank.model_input(latents, step);
    rank.euler_step(latents, rank.denoiser().forward(input, all, fresh_only));
  }
  return latents;
}

struct SamplingMethod {
  at::Tensor (*run)(SamplingRank&);
  bool is_pipeline;  // each rank holds only its own blocks
};

void require_at_most(const char* flag, int64_t found, int64_t limit, const char* reason) {
  if (found > limit) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{0}: expected at most {1}, {2}, found {3}; pass {0} {1}", flag, limit,
                            reason, found));
  }
}

SamplingMethod checked_method(const Diffusion& diffusion, const SamplingOptions& options,
                              int ranks) {
  constexpr int64_t kSamplingLimit = 10000;
  require_at_most("--images", options.images, kSamplingLimit, "the limit for one grid");
  require_at_most("--steps", options.steps, kSamplingLimit, "the limit for one run");
  require_at_most("--warmup-steps", options.warmup_steps, options.steps, "the number of steps");
  if (options.method == "pipefusion") {
    require_at_most("--workers", ranks, diffusion.blocks(), "the number of transformer blocks");
    require_at_most("--patches", options.patches, diffusion.tokens(), "the tokens of an image");
    return {&internal::sample_by_pipefusion, true};
  }
  if (options.method == "distrifusion") {
    require_at_most("--workers", ranks, diffusion.tokens(), "the tokens of an image");
    return {&internal::sample_by_distrifusion, false};
  }
  MILLRACE_CHECK(options.method == "serial", options.method);
  require_at_most("--workers", ranks, 1, "since the method is serial");
  return {&sample_serially, false};
}

at::Tensor starting_noise(const Model& model, const SamplingOptions& options) {
  const RandomKey key = RandomKey(options.seed).with("sampling noise");
  Tensors images;
  for (int64_t i = 0; i < options.images; ++i) {
    images.push_back(diffusion_of(model)->noise(key.with(static_cast<uint64_t>(i))));
  }
  return at::stack(images).to(model.dtype());
}

std::vector<SamplingUsage> exchange_usage(const std::map<int, SamplingRank>& local, World& world,
                                          double timeout_s) {
  std::map<int, SamplingUsage> own;
  for (const auto& [number, rank] : local) {
    own[number] = rank.usage();
  }
  std::vector<SamplingUsage> all(static_cast<std::size_t>(world.num_ranks()));
  for (const auto& of_process : all_gather(world, own, timeout_s)) {
    for (const auto& [number, usage] : of_process) {
      all.at(static_cast<std::size_t>(number)) = usage;
    }
  }
  return all;
}

}  // namespace

SampledImages sample_images(const Model& model, const ParameterReader& read, World& world,
                            const SamplingOptions& options) {
  if (diffusion_of(model) == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("the model \"{}\" is no diffusion model; train one with model.name = "
                            "\"dit\", as examples/dit.toml does",
                            model.name));
  }
  const Diffusion& diffusion = *diffusion_of(model);
  const SamplingMethod method = checked_method(diffusion, options, world.num_ranks());
  const at::Tensor noise = starting_noise(model, options);
  SampledImages result{
      .noise = diffusion.to_images(noise),
      .labels = at::arange(options.images, at::kLong).remainder(diffusion.classes)};

  std::map<int, SamplingRank> local;
  for (const int number : world.local_ranks()) {
    const RowRange blocks = method.is_pipeline
                                ? rows_of_part(diffusion.blocks(), number, world.num_ranks())
                                : RowRange{0, diffusion.blocks()};
    local.try_emplace(number, internal::Denoiser(model, blocks, read), world.communicator(number),
                      options, noise, result.labels);
  }
  Team team;
  team.set_threads(options.threads, {});
  barrier(world, options.timeout_s);  // all processes have their weights
  const double start_s = monotonic_s();
  team.run(
      world.local_ranks(), [&world](const Error& cause) { world.abort(cause); },
      [&](int number) {
        const at::Tensor latents = method.run(local.at(number));
        if (number == 0) {
          result.images = diffusion.to_images(latents);
        }
      });
  result.seconds = monotonic_s() - start_s;
  result.ranks = exchange_usage(local, world, options.timeout_s);
  if (method.is_pipeline) {
    result.simulated_efficiency = simulated_efficiency(
        patch_schedule(diffusion.tokens(), options.patches, options.steps, options.warmup_steps),
        world.num_ranks());
  }
  return result;
}

}  // namespace millrace
