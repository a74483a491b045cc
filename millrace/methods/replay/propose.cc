#include "millrace/methods/replay/propose.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <set>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/median.h"
#include "millrace/base/text.h"
#include "millrace/methods/replay/operator_fusion.h"
#include "millrace/methods/replay/partition.h"
#include "millrace/methods/replay/regroup.h"
#include "millrace/planning/rule/buckets.h"

namespace millrace {
namespace {

// A stage's gradients as a fusion problem.
struct StageGradients {
  int stage = 0;
  Readiness readiness{};
  ReductionLine line{};
  double bytes = 0;
};

// If the run updated bucket by bucket, its STEPs hold only the last bucket's update.
Recording with_whole_updates(const ProposalInput& input) {
  Recording recording = input.recording;
  const Plan& plan = input.plan;
  if (!input.fuses_updates || !updates_by_bucket(plan.rule, plan.rule_options, plan.bucket_bytes)) {
    return recording;
  }
  const std::vector<StageCost> costs = stage_costs(plan, input.profile, input.samples_per_part);
  for (std::vector<RecordedAction>& actions : recording.actions) {
    for (RecordedAction& each : actions) {
      if (each.action.kind == ActionKind::kStep) {
        each.own_s =
            std::max(each.own_s, costs.at(static_cast<std::size_t>(each.action.stage)).update_s);
      }
    }
  }
  return recording;
}

double median_update_s(const Recording& recording, int stage) {
  std::vector<double> seconds;
  for (const std::vector<RecordedAction>& actions : recording.actions) {
    for (const RecordedAction& each : actions) {
      if (each.action.kind == ActionKind::kStep && each.action.stage == stage) {
        seconds.push_back(each.own_s);
      }
    }
  }
  return median(std::move(seconds));
}

std::vector<StageGradients> gradients_of(const ProposalInput& input) {
  const std::vector<StageCost> costs =
      stage_costs(input.plan, input.profile, input.samples_per_part);
  std::set<int> reduced;
  for (const RecordedReduction& reduction : input.recording.reductions) {
    reduced.insert(reduction.stage);
  }
  std::vector<StageGradients> all;
  for (const int stage : reduced) {
    if (stage < 0) {
      continue;
    }
    const std::vector<GradientPiece>& pieces = costs.at(static_cast<std::size_t>(stage)).pieces;
    StageGradients own{.stage = stage};
    own.readiness = readiness_of(input.recording, stage, pieces);
    own.line = fit_reductions(input.recording, stage, input.cluster);
    if (uses_buckets(input.plan.rule, input.plan.bucket_bytes)) {
      own.line.contention_s = 0;  // the first bucket was slow because the second shared its link
    }
    for (ReadyTensor& tensor : own.readiness.tensors) {
      // Its message waits for a core, at most until the backward pass ends.
      tensor.ready_s =
          std::min(tensor.ready_s + own.line.contention_s, own.readiness.tensors.back().ready_s);
      own.bytes += tensor.bytes;
    }
    if (!own.readiness.tensors.empty()) {
      all.push_back(std::move(own));
    }
  }
  return all;
}

MessageSeconds seconds_of(const ReductionLine& line) {
  return [line](double bytes) { return line.seconds(bytes); };
}

double step_s(const Recording& recording, const ProposalInput& input) {
  return replay(recording, input.steps_each).step_s;
}

std::string basis(const std::vector<StageGradients>& stages) {
  std::vector<std::string> parts;
  for (const StageGradients& own : stages) {
    parts.push_back(fmt::format(
        "stage {}: a reduction takes {} + {} per MB ({}), gradients ready {}", own.stage,
        format_seconds(own.line.fixed_s), format_seconds(own.line.byte_s * 1e6),
        own.line.num_sizes > 1
            ? fmt::format("fitted to {} message sizes", own.line.num_sizes)
            : "only one message size was recorded, so the fixed cost is the cluster's latency",
        own.readiness.recorded ? "as recorded" : "as estimated from the profile's backward times"));
  }
  return join(parts, "; ");
}

// All stages follow one list of messages, so each stage's best is tried on the whole run.
std::optional<Proposal> propose_partition(const ProposalInput& input,
                                          const std::vector<StageGradients>& stages) {
  const Recording whole = with_whole_updates(input);
  std::optional<Proposal> best;
  for (const StageGradients& source : stages) {
    const std::vector<ReadyTensor>& tensors = source.readiness.tensors;
    const double update_s = input.fuses_updates ? median_update_s(whole, source.stage) : 0;
    const MessagePlan messages = to_message_plan(
        tensors, choose_messages(tensors, source.line, update_s / std::max(source.bytes, 1.0)));
    Recording recording = whole;
    for (const StageGradients& own : stages) {
      recording = regroup(std::move(recording), own.stage, own.readiness,
                          planned_messages(own.readiness.tensors, messages), own.line);
      if (input.fuses_updates) {
        recording = with_early_updates(std::move(recording), own.stage);
      }
    }
    const double seconds = step_s(recording, input);
    if (best && best->step_s <= seconds) {
      continue;
    }
    const int most = std::ranges::max(messages, {}, &PlannedMessage::parts).parts;
    best = Proposal{
        "partition",
        fmt::format("{} per update, each in up to {}", counted(std::ssize(messages), "message"),
                    counted(most, "part")),
        fmt::format("parallel.rule=gradient-flow rule.messages={}", format_message_plan(messages)),
        seconds,
        most > 1 ? "the optimizer updates each part while the next is on the link"
        : input.fuses_updates
            ? "no message is partitioned: a part would cost more than updating it early saves"
            : "no message is partitioned: this run's optimizer waits for the whole gradient"};
  }
  return best;
}

void scale_stage_compute(Recording& recording, int stage, double factor) {
  for (std::vector<RecordedAction>& actions : recording.actions) {
    for (RecordedAction& each : actions) {
      if (each.action.stage == stage && is_compute(each.action.kind)) {
        each.own_s *= factor;
        for (Ask& ask : each.asks) {
          ask.after_s *= factor;
        }
      }
    }
  }
}

std::optional<Proposal> propose_operators(const ProposalInput& input) {
  const auto is_fused = [](const LayerProfile& layer) { return layer.kind == "fused"; };
  if (std::ranges::any_of(input.profile.layers, is_fused)) {
    return std::nullopt;  // the setting would replace the run's own
  }
  const std::vector<StageCost> costs =
      stage_costs(input.plan, input.profile, input.samples_per_part);
  Recording recording = input.recording;
  std::vector<std::string> ranges;
  for (int stage = 0; stage < input.plan.num_stages(); ++stage) {
    const auto s = static_cast<std::size_t>(stage);
    const double whole_s =
        costs[s].forward_s + costs[s].input_gradient_s + costs[s].weight_gradient_s;
    if (whole_s <= 0 || input.plan.parts_of(stage) > 1) {  // a fused layer cannot be split
      continue;
    }
    double saved_s = 0;
    for (const FusedLayers& fused :
         choose_fused_layers(input.profile, input.plan.stages[s].layers, input.samples_per_part,
                             fit_reductions(input.recording, stage, input.cluster))) {
      ranges.push_back(fmt::format("\"{}..{}\"", fused.first, fused.last));
      saved_s += fused.saved_s;
    }
    scale_stage_compute(recording, stage, 1 - saved_s / whole_s);
  }
  if (ranges.empty()) {
    return std::nullopt;
  }
  return Proposal{"operator fusion", counted(std::ssize(ranges), "range") + " of layers",
                  fmt::format("train.fusion.layers=[{}]", join(ranges, ",")),
                  step_s(recording, input),
                  "the fused layers' times are estimated from the profile"};
}

// Most microbatches of a stage on one rank between their F and their B.
int most_in_flight(const Recording& recording, int stage) {
  int most = 0;
  for (const std::vector<RecordedAction>& actions : recording.actions) {
    int in_flight = 0;
    for (const RecordedAction& each : actions) {
      if (each.action.stage != stage) {
        continue;
      }
      const auto count = static_cast<int>(each.action.num_microbatches());
      if (each.action.kind == ActionKind::kForward) {
        in_flight += count;
        most = std::max(most, in_flight);
      } else if (each.action.kind == ActionKind::kBackward ||
                 each.action.kind == ActionKind::kWeightGradient) {
        in_flight = std::max(0, in_flight - count);
      }
    }
  }
  return most;
}

std::optional<Proposal> propose_recompute(const ProposalInput& input) {
  if (input.plan.recompute != Recompute::kNothing) {
    return std::nullopt;
  }
  Plan plan = input.plan;
  const std::vector<StageCost> now = stage_costs(plan, input.profile, input.samples_per_part);
  plan.recompute = Recompute::kStage;
  const std::vector<StageCost> then = stage_costs(plan, input.profile, input.samples_per_part);
  std::vector<std::string> saved;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    const auto s = static_cast<std::size_t>(stage);
    const int in_flight = most_in_flight(input.recording, stage);
    const auto before = static_cast<double>(in_flight * now[s].stash_bytes);
    const auto after =
        static_cast<double>(in_flight * then[s].stash_bytes + then[s].recomputed_bytes);
    saved.push_back(fmt::format("stage {}: {} instead of {}", stage, format_bytes(after),
                                format_bytes(before)));
  }
  Recording recording = input.recording;
  for (std::vector<RecordedAction>& actions : recording.actions) {
    // A forward's recorded seconds, by stage and microbatches.
    std::map<std::pair<int, int64_t>, double> forward_s;
    for (const RecordedAction& each : actions) {
      if (each.action.kind == ActionKind::kForward) {
        forward_s[{each.action.stage, each.action.num_microbatches()}] = each.total_s();
      }
    }
    for (RecordedAction& each : actions) {
      if (each.action.kind == ActionKind::kBackward ||
          each.action.kind == ActionKind::kInputGradient) {
        const double more_s = forward_s[{each.action.stage, each.action.num_microbatches()}];
        (each.asks.empty() ? each.own_s : each.asks.front().after_s) += more_s;
      }
    }
  }
  return Proposal{"recompute", "saved activations of " + join(saved, "; "),
                  "parallel.recompute=stage", step_s(recording, input),
                  "saves memory: every backward pass recomputes its forward pass"};
}

std::vector<Promise> promises(const ProposalInput& input,
                              const std::vector<StageGradients>& stages) {
  double most = 0;
  for (const StageGradients& own : stages) {
    most = std::max(most, own.bytes);
  }
  std::vector<Promise> all;
  std::set<std::vector<int>> seen;  // groupings
  constexpr int64_t kKib = 1024;
  for (int64_t kib = 0; !stages.empty(); kib = kib == 0 ? 1 : 2 * kib) {
    Promise promise{.threshold_kib = kib};
    Recording recording = with_whole_updates(input);
    std::vector<int> grouping;
    for (const StageGradients& own : stages) {
      const Fusion fusion = threshold_fusion(own.readiness.tensors, seconds_of(own.line),
                                             static_cast<double>(kib * kKib));
      for (const FusedMessage& message : fusion.messages) {
        grouping.push_back(message.last);
      }
      promise.num_messages += static_cast<int>(fusion.messages.size());
      recording =
          regroup(std::move(recording), own.stage, own.readiness, fusion.messages, own.line);
    }
    if (seen.insert(grouping).second) {
      promise.step_s = step_s(recording, input);
      all.push_back(promise);
    }
    if (static_cast<double>(kib * kKib) > most) {
      break;
    }
  }
  return all;
}

}  // namespace

std::vector<Promise> promise_thresholds(const ProposalInput& input) {
  return promises(input, gradients_of(input));
}

std::vector<Proposal> propose(const ProposalInput& input) {
  std::vector<Proposal> proposals;
  const std::vector<StageGradients> stages = gradients_of(input);
  std::vector<Promise> all = promises(input, stages);
  // Of equal ones the smaller threshold, which came first.
  const auto best =
      std::min_element(all.begin(), all.end(),
                       [](const Promise& a, const Promise& b) { return a.step_s < b.step_s; });
  if (best != all.end()) {
    std::vector<std::string> others;
    for (const Promise& each : all) {
      others.push_back(fmt::format("{}: {}", each.threshold_kib, format_seconds(each.step_s)));
    }
    proposals.push_back(
        {"gradient fusion",
         fmt::format("rule gradient-flow, messages of at least {} KiB: {} per update",
                     best->threshold_kib, best->num_messages),
         fmt::format("parallel.rule=gradient-flow rule.threshold_kib={}", best->threshold_kib),
         best->step_s, basis(stages) + "; by KiB: " + join(others, ", ")});
    if (input.plan.rule_options.find("messages") != nullptr) {
      proposals.back().settings += " rule.messages=none";
    }
    if (std::optional<Proposal> partition = propose_partition(input, stages)) {
      proposals.push_back(std::move(*partition));
    }
  }
  if (std::optional<Proposal> operators = propose_operators(input)) {
    proposals.push_back(std::move(*operators));
  }
  if (std::optional<Proposal> recompute = propose_recompute(input)) {
    proposals.push_back(std::move(*recompute));
  }
  return proposals;
}

}  // namespace millrace
