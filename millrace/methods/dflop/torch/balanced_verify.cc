// `millrace verify` on balanced microbatches. The references need a step's samples in the run's
// order, because dropout is keyed by a sample's position.
#include <algorithm>
#include <cstdint>
#include <span>

#include "millrace/base/error.h"
#include "millrace/methods/dflop/torch/balanced_feed.h"
#include "millrace/tools/verify/hooks.h"
#include "millrace/tools/verify/internal/verified_run.h"

namespace millrace {
namespace {

void order_as_balanced(const internal::VerifiedRun& run, std::span<int64_t> indices) {
  const BalancedStep step =
      balance_step(*run.job.data().train, run.job.model().size_weights, indices,
                   step_layout(run.schedule.period, run.schedule.num_microbatches));
  MILLRACE_CHECK(std::ranges::is_permutation(step.indices, indices),
                 "the balanced microbatches do not hold the step's samples");
  std::ranges::copy(step.indices, indices.begin());
}

}  // namespace

extern const VerifyHooks kBalancedVerifyHooks = {
    .applies = [](const ResolvedRun& job) { return job.config.parallel.balances_samples(); },
    .order_samples = order_as_balanced};

}  // namespace millrace
