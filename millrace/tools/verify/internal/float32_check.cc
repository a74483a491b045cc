#include "millrace/tools/verify/internal/float32_check.h"

#include <ATen/ops/empty_like.h>
#include <ATen/ops/zeros_like.h>

#include <cmath>
#include <limits>
#include <map>
#include <numeric>
#include <string>

#include "millrace/comm/inproc/inproc.h"
#include "millrace/model/optim/clip.h"
#include "millrace/runtime/stage/batch_norm_group.h"
#include "millrace/runtime/stage/team.h"
#include "millrace/runtime/worker/feed.h"
#include "millrace/tools/verify/internal/oracle_parts.h"

namespace millrace::internal {
namespace {

// Gives every holder of a tied weight the sum over all holders. `flats`: one per update.
void add_tied(const VerifiedRun& run, const std::vector<RunUpdate>& updates, const Tensors& flats) {
  std::map<std::string, Tensors> holders;
  for (std::size_t u = 0; u < updates.size(); ++u) {
    for (const ParameterSlot& slot : run.stage(updates[u].stage).slots()) {
      holders[slot.name].push_back(parameter_view(flats[u], slot));
    }
  }
  for (const auto& [name, views] : holders) {
    for (std::size_t i = 1; i < views.size(); ++i) {
      views.front().add_(views[i]);
    }
    for (std::size_t i = 1; i < views.size(); ++i) {
      views[i].copy_(views.front());
    }
  }
}

// Runs microbatches that share their batch norm statistics, on one thread each.
void run_in_lockstep(const VerifiedRun& run, int count, const std::function<void(int)>& pass) {
  InprocWorld world(count, run.job.config.parallel.timeout());
  std::vector<int> ranks(count);
  std::iota(ranks.begin(), ranks.end(), 0);
  Team team;
  team.set_threads(run.job.plan.threads, {});
  team.run(
      ranks, [&world](const Error& cause) { world.abort(cause); },
      [&](int rank) {
        const WorkScope working(world.activity());
        const auto communicator = world.communicator(rank);
        BatchNormGroup(*communicator, ranks, 0).run([&] { pass(rank); });
      });
}

}  // namespace

Float32Check::Float32Check(const VerifiedRun& run, Comparison& compare)
    : run_(run),
      compare_(compare),
      aggregation_(run.schedule.policy, run.job.config.parallel.policy_options,
                   run.job.plan.num_stages()) {
  aggregation_.start_at(run.first_step);
  const TrainConfig& train = run.job.config.train;
  for (int s = 0; s < run.job.plan.num_stages(); ++s) {
    const Stage& stage = run.stage(s);
    optimizers_.push_back(make_optimizer(train, flat_layout(stage)));
    stage.initialize(weights_.emplace_back(stage.new_flat()), train.seed);
  }
}

void Float32Check::step(int64_t step, const std::vector<RunUpdate>& updates,
                        const StepFacts& facts) {
  check_gradients(step, updates, facts);
  const double clip = clip_of(updates);
  for (const RunUpdate& update : updates) {
    check_update(step, update, clip);
  }
}

void Float32Check::check_gradients(int64_t step, const std::vector<RunUpdate>& updates,
                                   const StepFacts& facts) {
  Tensors expected;
  Tensors allowed;
  for (const RunUpdate& update : updates) {
    const StageFacts& own = facts.stages.at(update.stage);
    expected.push_back(flat_of(run_.stage(update.stage), own.gradients));
    const CodecError codec = run_.codec_error(update.stage);
    allowed.push_back(codec.encodings > 0 ? codec.of_mean(own.magnitude, update.call.samples)
                                          : at::zeros_like(expected.back()));
  }
  if (run_.schedule.flush) {  // otherwise the reference has given the sum to the owner
    add_tied(run_, updates, expected);
    add_tied(run_, updates, allowed);
  }
  for (std::size_t u = 0; u < updates.size(); ++u) {
    const RunUpdate& update = updates[u];
    compare_.by_layer(step, update.stage, run_.stage(update.stage).slots(), "gradient of ", "",
                      update.call.mean_gradient, expected[u], expected[u], allowed[u]);
  }
}

double Float32Check::clip_of(const std::vector<RunUpdate>& updates) const {
  const std::optional<double>& clip_norm = run_.job.config.train.clip_norm;
  if (!clip_norm || updates.empty()) {
    return 1;
  }
  double squares = 0;
  for (const RunUpdate& update : updates) {
    for (const ParameterSlot& slot : run_.stage(update.stage).slots()) {
      if (!slot.is_copy) {
        squares += squared_norm(update.call.gradient_sum.narrow(0, slot.offset, slot.elements));
      }
    }
  }
  return clip_factor(std::sqrt(squares) / updates.front().call.samples, *clip_norm);
}

void Float32Check::check_update(int64_t step, const RunUpdate& update, double clip) {
  const auto s = static_cast<std::size_t>(update.stage);
  at::Tensor sum = update.call.gradient_sum.clone();
  at::Tensor expected = at::empty_like(sum);
  optimizers_[s]->update(weights_[s], expected, sum,
                         {.samples = update.call.samples, .lr = run_.lr(step), .clip = clip});
  expected = aggregation_.after_update(update.stage, run_.first_step + step, weights_[s], expected);
  // An update may be far smaller than its weight, whose last bit it is rounded to.
  const at::Tensor last_bit = expected.abs().mul_(std::numeric_limits<float>::epsilon());
  compare_.by_layer(step, update.stage, run_.stage(update.stage).slots(), "", " after the update",
                    update.after, expected, expected.sub(weights_[s]), last_bit);
  weights_[s] = update.after;
}

StepFacts flush_step_by_stages(const VerifiedRun& run, int64_t step,
                               const std::vector<RunUpdate>& updates,
                               const std::vector<Tensors>& buffers) {
  struct StageInStep {
    const Stage* stage = nullptr;
    WeightViews weights;
    Tensors sums;                         // by replica
    std::vector<std::size_t> replica_of;  // by microbatch
  };
  const Model& model = run.job.model();
  const bool in_lockstep = run.shares_batch_statistics();
  std::vector<StageInStep> states;
  for (int s = 0; s < run.job.plan.num_stages(); ++s) {
    const Stage& stage = run.stage(s);
    StageInStep& state = states.emplace_back();
    state.stage = &stage;
    state.weights = stage.views(stage.new_flat());
    // Only threads and a codec's error bound need each replica's own sum.
    const bool separate = in_lockstep || run.codec_error(s).encodings > 0;
    for (int replica = 0; replica < (separate ? run.num_replicas(s) : 1); ++replica) {
      state.sums.push_back(stage.new_flat());
    }
    state.replica_of.resize(static_cast<std::size_t>(run.schedule.num_microbatches));
    if (separate) {
      state.replica_of = replica_of_microbatch(model, run.shard_plan, run.schedule, s);
    }
  }
  for (const RunUpdate& update : updates) {
    states[static_cast<std::size_t>(update.stage)].weights =
        run.stage(update.stage).views(update.call.before);
  }

  const Batch whole = run.batch(step);
  std::vector<int64_t> sizes =
      microbatch_sizes(model, run.step_size(step), run.schedule.num_microbatches);
  std::erase(sizes, 0);
  std::vector<LossSums> losses(sizes.size());
  const auto run_microbatch = [&](int m) {
    const int64_t place = std::reduce(sizes.begin(), sizes.begin() + m);
    MicrobatchPass pass(microbatch_of(model, whole, place, sizes[m]));
    for (std::size_t s = 0; s < states.size(); ++s) {
      const Tensors own = in_lockstep && m > 0 ? states[s].stage->new_buffers() : buffers[s];
      const LayerContext context{.training = true,
                                 .seed = run.job.config.train.seed,
                                 .step = run.first_step + step,
                                 .first_place = place,
                                 .buffers = own};
      pass.forward(*states[s].stage, context, states[s].weights, losses[m]);
    }
    for (auto state = states.rbegin(); state != states.rend(); ++state) {
      const at::Tensor& sum = state->sums.at(state->replica_of[m]);
      pass.backward(*state->stage, state->weights, state->stage->views(sum));
    }
  };
  if (in_lockstep) {
    run_in_lockstep(run, static_cast<int>(sizes.size()), run_microbatch);
  } else {
    for (int m = 0; m < std::ssize(sizes); ++m) {
      run_microbatch(m);
    }
  }

  StepFacts facts;
  for (const LossSums& loss : losses) {
    facts.loss_sum += loss.loss;
  }
  const auto samples = static_cast<double>(run.step_size(step));
  for (std::size_t s = 0; s < states.size(); ++s) {
    StageFacts& own = facts.stages[static_cast<int>(s)];
    own.magnitude = magnitude_of(states[s].sums, samples);
    const at::Tensor total = at::zeros_like(states[s].sums.front());
    for (const at::Tensor& sum : states[s].sums) {
      total.add_(sum);
    }
    append_parameters(*states[s].stage, total, samples, own.gradients);
  }
  return facts;
}

}  // namespace millrace::internal
