// Laws of rules whose replicas meet at known updates: each is replayed by its formula.
#include <ATen/ops/zeros.h>
#include <ATen/ops/zeros_like.h>

#include <algorithm>
#include <cmath>
#include <deque>
#include <numeric>

#include "millrace/tools/verify/internal/rule_laws.h"

namespace millrace::internal {
namespace {

at::Tensor sum_of_gradients(const StageRun& run, int64_t step) {
  at::Tensor sum = run.gradient(step, 0).clone();
  for (int replica = 1; replica < run.num_replicas(); ++replica) {
    sum.add_(run.gradient(step, replica));
  }
  return sum;
}

// The share of the chunks that an update sends: all in the warm-up, then down to `density` in equal
// parts.
double share_of(const RuleOptions& options, int64_t update) {
  const double density = options.number("density");
  const int64_t warmup = options.integer("warmup");
  const int64_t ramp = options.integer("ramp");
  const double done = std::clamp(
      static_cast<double>(update - warmup + 1) / static_cast<double>(ramp + 1), 0.0, 1.0);
  return 1 - (1 - density) * (update < warmup ? 0 : done);
}

// Every replica keeps a carry c = keep c + P/samples g + decay w, where keep is mu, or 1 if mu is
// 0. Within the mask: u = mu u + mean of c;  w = w - lr u;  c = 0. The next mask has the chunks of
// the largest sum |c| over all replicas, before that reset.
void check_sparse_flow(const StageRun& run, Judge& judge) {
  const int replicas = run.num_replicas();
  const int64_t size = run.initial.numel();
  const int64_t chunk = std::min(run.options.integer("chunk"), std::max<int64_t>(size, 1));
  const int64_t count = (size + chunk - 1) / chunk;
  const double momentum = std::max(0.0, run.options.number("momentum"));
  const double decay = std::max(0.0, run.options.number("decay"));
  std::vector<double> norms(static_cast<std::size_t>(count), 0);
  at::Tensor velocity = at::zeros_like(run.initial);
  at::Tensor carry = at::zeros({replicas, size}, run.initial.options());
  at::Tensor weights = run.initial.clone();
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    std::vector<int64_t> order(norms.size());
    std::iota(order.begin(), order.end(), 0);
    std::stable_sort(order.begin(), order.end(), [&](int64_t a, int64_t b) {
      return norms[static_cast<std::size_t>(a)] > norms[static_cast<std::size_t>(b)];
    });
    const double exact = share_of(run.options, step) * static_cast<double>(count);
    order.resize(static_cast<std::size_t>(
        std::min<double>(static_cast<double>(count), std::ceil(exact * (1 - 1e-12)))));
    carry.mul_(momentum > 0 ? momentum : 1).add_(weights, decay);
    for (int replica = 0; replica < replicas; ++replica) {
      carry[replica].add_(run.gradient(step, replica), replicas / run.all(step));
    }
    const auto chunk_of = [&](const at::Tensor& values, int64_t index) {
      return values.slice(-1, index * chunk, (index + 1) * chunk);
    };
    for (int64_t each = 0; each < count; ++each) {
      norms[static_cast<std::size_t>(each)] = chunk_of(carry, each).abs().sum().item<double>();
    }
    for (const int64_t each : order) {
      chunk_of(velocity, each).mul_(momentum).add_(chunk_of(carry, each).mean(0));
      chunk_of(weights, each).sub_(chunk_of(velocity, each), run.rate(step));
      chunk_of(carry, each).zero_();
    }
    judge.expect_all_after(step, weights);
  }
  judge.expect_end(weights);
}

}  // namespace

void check_alone(const StageRun& run, Judge& judge) {
  at::Tensor weights = run.initial.clone();
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    weights.add_(judge.optimize_own(0, step));
    judge.expect_after(step, 0, weights);
  }
  judge.expect_end(weights);
}

void check_gradient_sum(const StageRun& run, Judge& judge) {
  std::vector<at::Tensor> weights(static_cast<std::size_t>(run.num_replicas()));
  std::generate(weights.begin(), weights.end(), [&] { return run.initial.clone(); });
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    const at::Tensor gradient = sum_of_gradients(run, step);
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      weights[static_cast<std::size_t>(replica)].add_(
          judge.optimize(replica, step, run.weights_before(step, replica), gradient, run.all(step),
                         run.rate(step), step));
    }
    judge.expect_all_after(step, weights);
  }
  judge.expect_end(weights.front());
}

// The mean of own steps' results by samples is what own deltas, scaled, add up to.
void check_average(const StageRun& run, Judge& judge) {
  at::Tensor weights = run.initial.clone();
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      const at::Tensor delta = judge.optimize_own(replica, step);
      weights.add_(delta, run.own(step, replica) / run.all(step));
    }
    judge.expect_all_after(step, weights);
  }
  judge.expect_end(weights);
}

void check_local_sgd(const StageRun& run, Judge& judge) {
  const int64_t tau = run.options.integer("tau");
  const auto replicas = static_cast<std::size_t>(run.num_replicas());
  at::Tensor common = run.initial;
  std::vector<at::Tensor> moved(replicas, at::zeros_like(run.initial));  // since the last average
  std::vector<double> samples(replicas, 0);
  const auto average = [&] {
    const double all = std::accumulate(samples.begin(), samples.end(), 0.0);
    at::Tensor mean = common.clone();
    for (std::size_t r = 0; r < replicas && all > 0; ++r) {
      mean.add_(moved[r], samples[r] / all);
    }
    common = std::move(mean);
    std::fill(moved.begin(), moved.end(), at::zeros_like(run.initial));
    std::fill(samples.begin(), samples.end(), 0.0);
  };
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      const auto r = static_cast<std::size_t>(replica);
      moved[r] = moved[r].add(judge.optimize_own(replica, step));
      samples[r] += run.own(step, replica);
    }
    if ((step + 1) % tau == 0) {
      average();
    }
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      judge.expect_after(step, replica, common.add(moved[static_cast<std::size_t>(replica)]));
    }
  }
  average();
  judge.expect_end(common);
}

void check_pipe_sgd(const StageRun& run, Judge& judge) {
  const auto width = static_cast<std::size_t>(run.options.integer("width"));
  struct Sum {
    at::Tensor gradient;
    double samples;
    int64_t step;
  };
  std::deque<Sum> under_way;
  std::vector<at::Tensor> weights(static_cast<std::size_t>(run.num_replicas()));
  std::generate(weights.begin(), weights.end(), [&] { return run.initial.clone(); });
  const auto apply = [&](int64_t step) {
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      at::Tensor& own = weights[static_cast<std::size_t>(replica)];
      own.add_(judge.optimize(replica, step, own, under_way.front().gradient,
                              under_way.front().samples, run.rate(step), under_way.front().step));
    }
    under_way.pop_front();
  };
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    under_way.push_back({sum_of_gradients(run, step), run.all(step), step});
    if (under_way.size() == width || step < run.options.integer("warmup")) {
      apply(step);
    }
    judge.expect_all_after(step, weights);
  }
  while (!under_way.empty()) {
    apply(run.num_steps() - 1);
  }
  judge.expect_end(weights.front());
}

void check_gradient_flow(const StageRun& run, Judge& judge) {
  if (run.options.number("density") < 1) {
    check_sparse_flow(run, judge);
  } else {
    check_gradient_sum(run, judge);
  }
}

}  // namespace millrace::internal
