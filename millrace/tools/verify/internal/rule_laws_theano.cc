// Laws of Theano-MPI's `cdd` and `swap`.
#include <ATen/ops/zeros_like.h>

#include <utility>

#include "millrace/base/random.h"
#include "millrace/tools/verify/internal/rule_laws.h"

namespace millrace::internal {

void check_cdd(const StageRun& run, Judge& judge) {
  const auto replicas = static_cast<double>(run.num_replicas());
  at::Tensor weights = run.initial;
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    at::Tensor deltas = at::zeros_like(weights);
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      deltas.add_(judge.optimize(replica, step, run.weights_before(step, replica),
                                 run.gradient(step, replica), run.all(step) / replicas,
                                 run.rate(step)));
    }
    weights = weights.add(deltas.div(replicas));
    judge.expect_all_after(step, weights);
  }
  judge.expect_end(weights);
}

void check_swap(const StageRun& run, Judge& judge) {
  const auto replicas = static_cast<std::size_t>(run.num_replicas());
  std::vector<at::Tensor> weights(replicas, run.initial);  // replaced, never written
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    for (std::size_t r = 0; r < replicas; ++r) {
      weights[r] = weights[r].add(judge.optimize_own(static_cast<int>(r), step));
    }
    if ((step + 1) % run.options.integer("tau") == 0) {
      const RandomKey key =
          RandomKey(run.train->seed).with("swap").with(static_cast<uint64_t>(step + 1));
      const std::vector<int64_t> order = permutation(key, run.num_replicas());
      for (std::size_t i = 0; i + 1 < replicas; i += 2) {
        std::swap(weights[static_cast<std::size_t>(order[i])],
                  weights[static_cast<std::size_t>(order[i + 1])]);
      }
    }
    judge.expect_all_after(step, weights);
  }
  judge.expect_end(weights, weights.front());
}

}  // namespace millrace::internal
