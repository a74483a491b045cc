#include "millrace/tools/verify/replay_oracle.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numeric>

#include "millrace/core/run_config.h"
#include "millrace/runtime/train/session.h"
#include "millrace/runtime/worker/feed.h"
#include "millrace/tools/verify/internal/oracle_parts.h"

namespace millrace {

ReplayOracle::ReplayOracle(const Model& model, const Plan& plan, const Schedule& schedule,
                           int64_t num_steps, const std::string& policy,
                           const MethodOptions& policy_options, const TrainConfig& config,
                           LrOfStep lr)
    : model_(&model),
      num_steps_(num_steps),
      microbatches_(schedule.num_microbatches),
      blends_(policy == "blend"),
      blend_lambda_(with_defaults(policy_options, {{"blend_lambda", 1}}).at("blend_lambda")),
      aggregation_(policy, policy_options, plan.num_stages()),
      seed_(config.seed),
      lr_(internal::or_constant(std::move(lr), config)) {
  int64_t all_rounds = schedule.num_microbatches;
  for (const PlanStage& stage : plan.stages) {
    all_rounds = std::lcm(all_rounds, static_cast<int64_t>(stage.ranks.size()));
  }
  const std::vector<std::vector<int>> stages = stage_layers(plan, model);
  for (std::size_t s = 0; s < stages.size(); ++s) {
    const std::vector<int>& ranks = plan.stages[s].ranks;
    Part& part = parts_.emplace_back(model, stages[s], ranks, config);
    part.round = plan.update == UpdateRule::kStep
                     ? all_rounds
                     : std::lcm(microbatches_, static_cast<int64_t>(ranks.size()));
  }
  watch(schedule, policy);
  find_ties();
}

void ReplayOracle::find_ties() {
  std::map<std::string, std::pair<std::size_t, const ParameterSlot*>> owners;
  for (std::size_t s = 0; s < parts_.size(); ++s) {
    for (const ParameterSlot& slot : parts_[s].stage.slots()) {
      if (slot.is_copy) {
        const auto& [owner, original] = owners.at(slot.name);
        ties_.push_back({owner, s, *original, slot});
      } else {
        owners.try_emplace(slot.name, s, &slot);
      }
    }
  }
}

// Views of a stage's weights, with the owners' values in place of its copies.
WeightViews ReplayOracle::tied_views(std::size_t stage, int64_t microbatch, at::Tensor flat) const {
  for (const Tie& tie : ties_) {
    if (tie.user == stage) {
      const Part& owner = parts_[tie.owner];
      const at::Tensor read = weights_of(owner, owner.seen.at(microbatch).forward);
      flat = flat.clone();
      internal::parameter_view(flat, tie.copy).copy_(internal::parameter_view(read, tie.original));
    }
  }
  return parts_[stage].stage.views(flat);
}

// Moves the copies' gradients to `stage`, their owner. For a run's order of summation, a replica
// first adds up its consecutive microbatches of a step that have the same replica of the owner.
void ReplayOracle::collect_tied_gradients(std::size_t stage, int64_t microbatch) const {
  const Part& owner = parts_[stage];
  const int64_t end = (minibatch_ + 1) * microbatches_;
  for (const Tie& tie : ties_) {
    if (tie.owner != stage) {
      continue;
    }
    const Part& user = parts_[tie.user];
    const std::size_t from = user.seen.at(microbatch).replica;
    const std::size_t to = owner.seen.at(microbatch).replica;
    int64_t next = microbatch + 1;
    while (next < end && user.seen.at(next).replica != from) {
      ++next;
    }
    if (next == end || owner.seen.at(next).replica != to) {
      const at::Tensor gradient = internal::parameter_view(user.sums[from], tie.copy);
      internal::parameter_view(owner.sums[to], tie.original).add_(gradient);
      gradient.zero_();
    }
  }
}

// Walks the order of every stage and notes how many updates lie before each action.
void ReplayOracle::watch(const Schedule& schedule, const std::string& policy) {
  const ActionLists lists = unroll(schedule, num_steps_);
  std::map<int64_t, int64_t> entered;  // minibatch -> updates of stage 0 before its first forward
  const auto minibatch = [this](int64_t m) { return m / microbatches_; };
  for (std::size_t s = 0; s < parts_.size(); ++s) {
    Part& part = parts_[s];
    for (std::size_t replica = 0; replica < schedule.stage_ranks[s].size(); ++replica) {
      std::map<int64_t, int64_t> to_come;  // backwards of each round on this rank
      const ActionList& list = lists[static_cast<std::size_t>(schedule.stage_ranks[s][replica])];
      const auto visit = [&](auto&& forward, auto&& backward) {
        for (const Action& action : list) {
          for (int64_t m = action.first; m <= action.last; ++m) {
            if (action.stage == static_cast<int>(s) && action.kind == ActionKind::kForward) {
              forward(m);
            } else if (action.stage == static_cast<int>(s) &&
                       action.kind == ActionKind::kBackward) {
              backward(m, m == action.last);
            }
          }
        }
      };
      visit([](int64_t) {}, [&](int64_t m, bool) { ++to_come[m / part.round]; });
      int64_t updates = 0;
      visit(
          [&](int64_t m) {
            part.seen[m].forward = updates;
            part.seen[m].replica = replica;
            if (s == 0) {
              entered.try_emplace(minibatch(m), updates);
            }
          },
          [&](int64_t m, bool is_last) {
            part.seen[m].backward =
                policy == "latest" || policy == "blend" ? updates : part.seen[m].forward;
            --to_come[m / part.round];
            // An update comes after the whole action.
            while (is_last && to_come.contains(updates) && to_come[updates] == 0) {
              ++updates;
            }
          });
    }
  }
  // ceil(W / (N + 1)) minibatches behind, one more than those that are through: TiMePReSt.
  const auto num_stages = static_cast<int64_t>(parts_.size());
  const int64_t of_a_copy =
      microbatches_ / static_cast<int64_t>(schedule.stage_ranks.front().size());
  const int64_t lag = (num_stages + of_a_copy) / (of_a_copy + 1);
  for (Part& part : parts_) {
    for (auto& [m, seen] : part.seen) {
      const int64_t b = minibatch(m);
      if (policy == "double_buffer") {
        seen.forward = seen.backward = std::max<int64_t>(0, b - 1);
      } else if (policy == "vertical_sync" || policy == "vertical_aggregate") {
        seen.forward = seen.backward = entered.at(b);
      } else if (policy == "vertical_newest") {
        seen.forward = entered.at(b);
        seen.backward = std::max<int64_t>(0, b + 1 - lag);
      } else if (policy == "extrapolate") {
        part.extrapolated = std::max(part.extrapolated, m / part.round - seen.forward);
      }
    }
  }
}

at::Tensor ReplayOracle::weights_of(const Part& part, int64_t version) {
  const at::Tensor& weights = part.versions.at(version);
  if (part.extrapolated == 0 || version == 0) {
    return weights;
  }
  const at::Tensor change = weights.sub(part.versions.at(version - 1));
  return weights.add(change.mul(static_cast<double>(part.extrapolated)));
}

at::Tensor ReplayOracle::backward_weights(const Part& part, const Seen& seen) const {
  const at::Tensor& newest = part.versions.at(static_cast<std::size_t>(seen.backward));
  if (!blends_ || seen.backward == seen.forward) {
    return weights_of(part, seen.backward);
  }
  const at::Tensor& stale = part.versions.at(static_cast<std::size_t>(seen.forward));
  const double share = std::exp(-blend_lambda_ * static_cast<double>(seen.backward - seen.forward));
  if (share == 0 || share == 1) {
    return share == 0 ? newest : stale;
  }
  return newest.clone().mul_(1 - share).add_(stale, share);
}

StepFacts ReplayOracle::step(const Dataset& dataset, const int64_t* indices, int64_t count,
                             int64_t step) {
  if (minibatch_ == 0) {
    aggregation_.start_at(step);
  }
  StepFacts facts;
  std::vector<LossSums> loss(parts_.back().sums.size());  // of each replica, as a run adds them up
  const Batch whole = dataset.get(indices, count, model_->dtype());
  int64_t place = 0;
  int64_t microbatch = minibatch_ * microbatches_;
  for (const int64_t size : microbatch_sizes(*model_, count, microbatches_)) {
    if (size > 0) {
      internal::MicrobatchPass pass(microbatch_of(*model_, whole, place, size));
      for (std::size_t s = 0; s < parts_.size(); ++s) {
        const Part& part = parts_[s];
        const Seen& seen = part.seen.at(microbatch);
        const LayerContext context{.training = true,
                                   .seed = seed_,
                                   .step = step,
                                   .first_place = place,
                                   .buffers = part.buffers};
        pass.forward(part.stage, context, tied_views(s, microbatch, weights_of(part, seen.forward)),
                     loss[parts_.back().seen.at(microbatch).replica]);
      }
      for (std::size_t s = parts_.size(); s-- > 0;) {
        const Part& part = parts_[s];
        const Seen& seen = part.seen.at(microbatch);
        collect_tied_gradients(s, microbatch);
        pass.backward(part.stage, tied_views(s, microbatch, backward_weights(part, seen)),
                      part.stage.views(part.sums[seen.replica]));
      }
    } else {
      for (std::size_t s = 0; s < parts_.size(); ++s) {
        collect_tied_gradients(s, microbatch);
      }
    }
    place += size;
    ++microbatch;
  }
  for (const LossSums& each : loss) {
    facts.loss_sum += each.loss;
  }
  const bool last = minibatch_ + 1 == num_steps_;
  for (std::size_t s = 0; s < parts_.size(); ++s) {
    Part& part = parts_[s];
    part.samples += count;
    if (last || (minibatch_ + 1) * microbatches_ % part.round == 0) {
      StageFacts& own = facts.stages[static_cast<int>(s)];
      const at::Tensor next = part.end_round(lr_(minibatch_), own);
      part.add_version(
          aggregation_.after_update(static_cast<int>(s), step, part.versions.back(), next), own);
    }
  }
  ++minibatch_;
  return facts;
}

}  // namespace millrace
