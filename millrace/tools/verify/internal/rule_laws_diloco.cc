// The law of DiLoCo: local steps, and outer steps in the form of torch.optim.SGD(nesterov=True).
#include <ATen/ops/zeros_like.h>
#include <fmt/format.h>

#include <algorithm>
#include <numeric>

#include "millrace/tools/verify/internal/rule_laws.h"

namespace millrace::internal {

void check_diloco(const StageRun& run, Judge& judge) {
  const int64_t tau = run.options.integer("tau");
  const double momentum = run.options.number("outer_momentum");
  const auto replicas = static_cast<std::size_t>(run.num_replicas());
  at::Tensor shared = run.initial;
  at::Tensor velocity = at::zeros_like(shared);
  std::vector<at::Tensor> weights(replicas, shared);  // replaced, never written
  std::vector<double> samples(replicas, 0);           // of the round
  const auto outer_gradient = [&] {
    const double all = std::accumulate(samples.begin(), samples.end(), 0.0);
    at::Tensor mean = at::zeros_like(shared);
    for (std::size_t r = 0; r < replicas && all > 0; ++r) {
      mean.add_(shared.sub(weights[r]), samples[r] / all);
    }
    return mean;
  };
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    for (std::size_t r = 0; r < replicas; ++r) {
      weights[r] = weights[r].add(judge.optimize_own(static_cast<int>(r), step));
      samples[r] += run.own(step, static_cast<int>(r));
    }
    if ((step + 1) % tau == 0) {
      const at::Tensor gradient = outer_gradient();
      velocity = gradient.add(velocity, momentum);
      shared = shared.sub(gradient.add(velocity, momentum), run.options.number("outer_lr"));
      std::fill(weights.begin(), weights.end(), shared);
      std::fill(samples.begin(), samples.end(), 0.0);
    }
    judge.expect_all_after(step, weights);
  }
  judge.expect_end(weights, shared.sub(outer_gradient()));
  if (run.num_steps() < tau) {
    judge.say(
        fmt::format("stage {} took no outer step in these {} steps; lower rule.tau to check one",
                    run.stage, run.num_steps()));
  }
}

}  // namespace millrace::internal
