#include "millrace/tools/verify/internal/rule_laws.h"

#include <ATen/ops/empty_like.h>
#include <ATen/ops/zeros_like.h>
#include <fmt/format.h>

#include <algorithm>
#include <limits>

#include "millrace/tools/verify/internal/oracle_parts.h"

namespace millrace::internal {
namespace {

constexpr RuleLaw kLaws[] = {
    {"bsp", "each replica applies the summed gradients", check_gradient_sum},
    {"bsp-average", "local steps, averaged by sample count after every update", check_average},
    {"cdd", "each replica applies the mean of all optimizers' deltas", check_cdd},
    {"server-sync", "local steps, added in proportion to sample count after every update",
     check_average},
    {"local-sgd", "local steps, averaged by sample count every tau updates and at the end",
     check_local_sgd},
    {"diloco", "local steps, and an outer Nesterov step on their mean every tau updates",
     check_diloco},
    {"pipe-sgd", "summed gradients are applied width - 1 updates later, the last ones at the end",
     check_pipe_sgd},
    {"gradient-flow",
     "summed gradients; with density < 1 also the velocity, carries and chunk masks",
     check_gradient_flow},
    {"powersgd", "one power iteration on each summed gradient matrix, with error feedback",
     check_powersgd},
    {"daso", "sums within nodes and merges between nodes, at intervals that depend on the loss",
     check_daso},
    {"decentralized", "local steps, and neighbours' weights mixed by the topology's matrices",
     check_decentralized},
    {"slim", "local steps, and the server's parameters from the core and the sampled explorer sets",
     check_slim},
    {"gosgd",
     "local steps, each update's received messages matched to the sampled pushes, and the final "
     "mean",
     check_gosgd},
    {"swap", "local steps, and exchanges of weights between the sampled pairs", check_swap},
    {"easgd", "local steps, and one order of exchanges that reproduces the centre and all weights",
     check_easgd},
    {"asgd",
     "local steps, and one order of pushes that reproduces all weights and the server's parameters",
     check_asgd},
    {"downpour",
     "local steps, and one order of pushes and fetches that reproduces all weights and the "
     "server's parameters",
     check_downpour},
    {"server-async",
     "local steps, and one order of pushes that reproduces all weights and the server's parameters",
     check_server_async},
    {"server-bounded",
     "local steps, and one order of pushes and releases, within the staleness bound, that "
     "reproduces all weights and the server's parameters",
     check_server_bounded},
    {"dssp",
     "local steps, and one order of pushes and releases, within the staleness cap, that reproduces "
     "all weights and the server's parameters",
     check_dssp}};

// What has no parameter of its own to be told by.
std::string first_layer(const StageRun& run) {
  return run.layout->slots().empty() ? "" : run.layout->slots().front().layer;
}

// What ends the run is told with its last step.
int64_t last_step(const StageRun& run) { return run.num_steps() - 1; }

}  // namespace

const RuleLaw* find_law(const std::string& rule) {
  const RuleLaw* found = std::find_if(std::begin(kLaws), std::end(kLaws),
                                      [&](const RuleLaw& law) { return rule == law.rule; });
  return found == std::end(kLaws) ? nullptr : found;
}

Judge::Judge(const StageRun& run, Comparison& compare)
    : run_(run), compare_(compare), num_calls_(run.calls.size()) {
  for (int replica = 0; replica < run.num_replicas(); ++replica) {
    optimizers_.push_back(make_optimizer(*run.train, flat_layout(*run.layout)));
  }
}

void Judge::compare_flat(int64_t step, const std::string& before, const std::string& behind,
                         const at::Tensor& run, const at::Tensor& oracle,
                         const at::Tensor& allowance) {
  const std::vector<ParameterSlot>& slots = run_.layout->slots();
  if (run_.dtype == at::kDouble) {
    compare_.flat(step, run_.stage, slots, before, behind, run, oracle);
  } else {
    compare_.by_layer(step, run_.stage, slots, before, behind, run, oracle, oracle, allowance);
  }
}

at::Tensor Judge::optimize(int replica, int64_t step, const at::Tensor& weights,
                           const at::Tensor& gradient, double samples, double lr,
                           std::optional<int64_t> reduced_step) {
  const auto r = static_cast<std::size_t>(replica);
  const std::vector<RecordedRun::OptimizerCall>& calls = *run_.calls[r];
  const std::size_t call = num_calls_[r]++;
  at::Tensor current = weights.to(run_.dtype);
  at::Tensor sum = gradient.to(run_.dtype).clone();
  if (call >= calls.size() || calls[call].step != step) {
    compare_.note(step, run_.stage, first_layer(run_),
                  fmt::format("replica {}'s optimizer step, which is missing", replica),
                  std::numeric_limits<double>::infinity());
  } else {
    at::Tensor allowance;
    if (reduced_step && run_.codec.encodings > 0) {
      const Tensors& terms = run_.gradients[static_cast<std::size_t>(*reduced_step)];
      allowance = run_.codec.of_mean(magnitude_of(terms, samples), samples);
    }
    compare_flat(step, fmt::format("replica {}'s gradient of ", replica), "",
                 calls[call].mean_gradient, gradient.div(samples), allowance);
    if (run_.dtype != at::kDouble) {
      current = calls[call].before;
      sum = calls[call].gradient_sum.clone();
      samples = calls[call].samples;
    }
  }
  at::Tensor delta = at::empty_like(sum);
  const double clip = clip_of(run_.train->clip_norm, sum, samples);
  optimizers_[r]->update(current, delta, sum,
                         {.samples = samples, .lr = lr, .clip = clip, .delta_only = true});
  return delta.to(at::kDouble);
}

at::Tensor Judge::optimize_own(int replica, int64_t step) {
  const double samples = run_.own(step, replica);
  if (samples == 0) {
    return at::zeros_like(run_.initial);
  }
  return optimize(replica, step, run_.weights_before(step, replica), run_.gradient(step, replica),
                  samples, run_.rate(step));
}

void Judge::expect(int replica, int64_t step, const std::string& when, const at::Tensor& run,
                   const at::Tensor& oracle) {
  compare_flat(step, fmt::format("replica {}'s ", replica), " " + when, run, oracle);
}

void Judge::expect_after(int64_t step, int replica, const at::Tensor& oracle) {
  expect(replica, step, "after the update", run_.weights_after(step, replica), oracle);
}

void Judge::expect_all_after(int64_t step, const std::vector<at::Tensor>& oracle) {
  for (int replica = 0; replica < run_.num_replicas(); ++replica) {
    expect_after(step, replica, oracle[static_cast<std::size_t>(replica)]);
  }
}

void Judge::expect_all_after(int64_t step, const at::Tensor& common) {
  expect_all_after(step, Tensors(run_.calls.size(), common));
}

void Judge::expect_last(int replica, const at::Tensor& oracle) {
  expect(replica, last_step(run_), "at the end", run_.last[static_cast<std::size_t>(replica)],
         oracle);
}

void Judge::expect_settled(const at::Tensor& oracle) {
  compare_flat(last_step(run_), "the replicas' common ", "", run_.settled, oracle);
}

void Judge::expect_end(const std::vector<at::Tensor>& last, const at::Tensor& settled) {
  for (int replica = 0; replica < run_.num_replicas(); ++replica) {
    expect_last(replica, last[static_cast<std::size_t>(replica)]);
  }
  expect_settled(settled);
}

void Judge::expect_end(const at::Tensor& common) {
  expect_end(Tensors(run_.calls.size(), common), common);
}

void Judge::expect_no_more_steps() {
  for (int replica = 0; replica < run_.num_replicas(); ++replica) {
    const auto r = static_cast<std::size_t>(replica);
    const std::vector<RecordedRun::OptimizerCall>& calls = *run_.calls[r];
    const bool more = num_calls_[r] < calls.size();
    compare_.note(more ? calls[num_calls_[r]].step : last_step(run_), run_.stage, first_layer(run_),
                  fmt::format("replica {}'s optimizer step, which is one too many", replica),
                  more ? std::numeric_limits<double>::infinity() : 0);
  }
}

}  // namespace millrace::internal
