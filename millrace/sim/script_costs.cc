#include "millrace/sim/script_costs.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>
#include <optional>
#include <set>

#include "millrace/sim/weight_traffic.h"

namespace millrace {
namespace {

double pass_seconds_of(const StageCost& cost) {
  return cost.forward_s + cost.recompute_s + cost.input_gradient_s + cost.weight_gradient_s;
}

// The time of some messages that all start together.
struct TransferTime {
  double link_s = 0;  // of the busiest link
  double core_s = 0;  // of the busiest processor
};

// One rank's part in a call whose forward passes all come first.
struct RankPhases {
  double forward_end_s = 0;
  double forward_busy_s = 0;
  double backward_span_s = 0;  // from the start of its first backward pass to the end of its last
};

RankPhases phases_of(const RankTrace& rank) {
  RankPhases phases;
  std::optional<double> backward_start_s;
  for (const TraceEvent& event : rank.events) {
    if (event.action.kind == ActionKind::kForward) {
      phases.forward_end_s = event.end_s;
      phases.forward_busy_s += event.end_s - event.start_s;
    } else if (is_compute(event.action.kind)) {
      backward_start_s = backward_start_s.value_or(event.start_s);
      phases.backward_span_s = event.end_s - *backward_start_s;
    }
  }
  return phases;
}

// The parts of one step.
class StepParts {
 public:
  StepParts(const Simulation& passes, const Plan& plan, const Profile& profile,
            const Cluster& cluster, const PlanSimulation& run)
      : passes_(passes),
        plan_(plan),
        cluster_(cluster),
        run_(run),
        script_(*run.script),
        weights_(owned_weights(plan, profile, run.ties)),
        traffic_(weight_traffic(plan, profile, run)) {}

  const std::vector<OwnedWeights>& weights() const { return weights_; }

  // The script's time between the passes of two calls.
  double script_call_s() const {
    std::set<int> workers;
    for (const PlanStage& stage : plan_.stages) {
      for (const int rank : stage.ranks) {
        if (!is_with_script(rank)) {
          workers.insert(process_of(rank));
        }
      }
    }
    return script_.call_s + script_.call_s_per_worker * static_cast<double>(workers.size());
  }

  // The script's time in the optimizer's step.
  double script_update_s() const {
    double seconds = 0;
    for (const OwnedWeights& group : weights_) {
      seconds += is_with_script(group.owner)
                     ? update_s(group)
                     : script_.step_s_per_handle_layer * static_cast<double>(group.layers);
    }
    return seconds;
  }

  // Workers update their weights while the script goes on.
  double whole_update_s() const {
    std::vector<double> seconds(plan_.workers);
    for (const OwnedWeights& group : weights_) {
      seconds[group.owner] += update_s(group);
    }
    return std::max(std::ranges::max(seconds), script_update_s());
  }

  // The time that a call takes beside its passes and the script.
  double transfers_of_call_s() const {
    return ends_s(plan_.stages.front(), script_.input_bytes) +
           ends_s(plan_.stages.back(), script_.output_bytes) + boundary_core_s() +
           2 * time_of(traffic_.within_processes, 1).link_s +
           time_of(traffic_.frozen_within_processes, 1).link_s;
  }

  // The time from the start of one call to that of the next, within a step.
  double call_period_s() const {
    // A forward pass waits for the layer at which a backward pass is.
    constexpr double kSlowerBesideBackward = 1.1;
    const double serial_s = script_call_s() + transfers_of_call_s();
    if (plan_.pending_calls == 0) {
      return serial_s + passes_.step_s;
    }
    double forward_s = 0;
    double busiest_s = 0;
    for (const RankTrace& rank : passes_.trace.ranks) {
      const RankPhases phases = phases_of(rank);
      const double own_s = rank.rank == 0 ? script_call_s() : 0;
      forward_s = std::max(forward_s, phases.forward_end_s);
      // A rank starts a call's backward phase only when it has finished the previous call's.
      busiest_s = std::max({busiest_s, passes_.ranks[rank.rank].busy_s + own_s,
                            phases.backward_span_s + phases.forward_busy_s});
    }
    return std::max({serial_s + kSlowerBesideBackward * forward_s, busiest_s + boundary_core_s(),
                     boundary_link_s(), (serial_s + passes_.step_s) / (plan_.pending_calls + 1)});
  }

  // What the forward passes of a later call add to a backward phase that runs beside them.
  double interruptions_s() const {
    double most_s = 0;
    for (const RankTrace& rank : passes_.trace.ranks) {
      most_s = std::max(most_s, phases_of(rank).forward_busy_s);
    }
    return plan_.pending_calls > 0 ? most_s : 0;
  }

  TransferTime of_weights() const { return time_of(traffic_.between_processes, 1); }
  TransferTime of_gradients() const {
    return time_of(traffic_.between_processes, script_.gradient_share);
  }

  // Returns what a transfer adds to the step if it runs beside one pass of this kind, layer by
  // layer. The processor's share lengthens that pass.
  double added_s(const TransferTime& transfer, ActionKind pass) const {
    constexpr double kMostHidden = 0.7;  // the first and the last layer's share cannot overlap
    const bool overlaps = !traffic_.has_relays && largest_flow_messages() > 1;
    if (!overlaps) {
      return std::max(transfer.link_s, transfer.core_s);
    }
    const double hidden_s = kMostHidden * std::min(transfer.link_s, pass_s(pass) + transfer.core_s);
    return transfer.core_s + transfer.link_s - hidden_s;
  }

 private:
  int process_of(int rank) const {
    return run_.node_of_rank.empty() ? rank : run_.node_of_rank.at(rank);
  }
  bool is_with_script(int rank) const { return process_of(rank) == process_of(0); }

  double update_s(const OwnedWeights& group) const {
    return script_.update_factor * group.update_s / cluster_.speed_of(group.owner);
  }

  double core_s(int rank, const Flow& flow) const {
    if (script_.messages.empty()) {
      return 0;
    }
    const MessageCost& cost = script_.messages.at(rank);
    return flow.messages * cost.per_message_s + flow.bytes * cost.per_byte_s;
  }

  // All of a rank's messages in one direction share its link.
  TransferTime time_of(const Flows& flows, double share_of_bytes) const {
    std::vector<double> sending(plan_.workers);
    std::vector<double> receiving(plan_.workers);
    std::vector<double> cores(plan_.workers);
    double latency_s = 0;
    for (const auto& [ends, whole] : flows) {
      const auto [from, to] = ends;
      const Flow flow{share_of_bytes * whole.bytes, whole.messages};
      const double seconds = flow.bytes / cluster_.bandwidth_between(from, to);
      sending[from] += seconds;
      receiving[to] += seconds;
      cores[from] += core_s(from, flow);
      cores[to] += core_s(to, flow);
      latency_s = std::max(latency_s, cluster_.latency_between(from, to));
    }
    const double hops = traffic_.has_relays ? 2 : 1;
    return {hops * (latency_s + std::max(std::ranges::max(sending), std::ranges::max(receiving))),
            std::ranges::max(cores)};
  }

  // The time in which the script exchanges so many bytes of a batch with a stage's replicas.
  double ends_s(const PlanStage& stage, int64_t bytes) const {
    const Flow flow{static_cast<double>(bytes) / static_cast<double>(stage.ranks.size()), 1};
    double link_s = 0;
    double latency_s = 0;
    for (const int rank : stage.ranks) {
      if (!is_with_script(rank)) {
        link_s += std::max(flow.bytes / cluster_.bandwidth_between(0, rank), core_s(0, flow));
        latency_s = std::max(latency_s, cluster_.latency_between(0, rank));
      }
    }
    return link_s + latency_s;
  }

  // The most processor time that a rank spends on its stages' messages.
  double boundary_core_s() const {
    double most_s = 0;
    for (const RankTrace& rank : passes_.trace.ranks) {
      Flow flow;
      for (const TraceEvent& event : rank.events) {
        const Action& action = event.action;
        if ((is_send(action.kind) || is_receive(action.kind)) &&
            process_of(action.peer) != process_of(rank.rank)) {
          flow.bytes += static_cast<double>(event.bytes);
          ++flow.messages;
        }
      }
      most_s = std::max(most_s, core_s(rank.rank, flow));
    }
    return most_s;
  }

  // The longest time for which one call's messages between stages occupy a link in one direction.
  double boundary_link_s() const {
    double most_s = 0;
    for (const RankTrace& rank : passes_.trace.ranks) {
      std::vector<double> seconds(plan_.workers);  // by receiver
      for (const TraceEvent& event : rank.events) {
        const int peer = event.action.peer;
        if (is_send(event.action.kind) && peer != rank.rank) {
          seconds.at(peer) +=
              static_cast<double>(event.bytes) / cluster_.bandwidth_between(rank.rank, peer);
        }
      }
      most_s = std::max(most_s, std::ranges::max(seconds));
    }
    return most_s;
  }

  double largest_flow_messages() const {
    double most = 0;
    for (const auto& [ends, flow] : traffic_.between_processes) {
      most = std::max(most, flow.messages);
    }
    return most;
  }

  // The longest single action of this kind.
  double pass_s(ActionKind kind) const {
    double longest_s = 0;
    for (const RankTrace& rank : passes_.trace.ranks) {
      for (const TraceEvent& event : rank.events) {
        if (event.action.kind == kind) {
          longest_s = std::max(longest_s, event.end_s - event.start_s);
        }
      }
    }
    return longest_s;
  }

  const Simulation& passes_;
  const Plan& plan_;
  const Cluster& cluster_;
  const PlanSimulation& run_;
  const ScriptCosts& script_;
  const std::vector<OwnedWeights> weights_;
  const WeightTraffic traffic_;
};

double whole_step_s(const StepParts& parts, const Simulation& passes, const ScriptCosts& script) {
  const TransferTime gradients = parts.of_gradients();
  const TransferTime weights = parts.of_weights();
  const double before_passes_s =
      parts.whole_update_s() + parts.added_s(weights, ActionKind::kForward);
  const double last_call_s = parts.script_call_s() + parts.transfers_of_call_s() + passes.step_s;
  const double gradients_s = script.sums_calls
                                 ? std::max(gradients.link_s, gradients.core_s)
                                 : script.calls * parts.added_s(gradients, ActionKind::kBackward);
  const double exact_s =
      (script.calls - 1) * parts.call_period_s() + last_call_s + gradients_s + before_passes_s;
  if (!script.delays) {
    return exact_s;
  }
  // A step's work must be complete at the end of the next step.
  const double two_steps_s = exact_s + parts.interruptions_s();
  return std::max({script.calls * parts.call_period_s() + gradients.core_s + before_passes_s,
                   gradients.link_s + weights.link_s, two_steps_s / 2});
}

// The passes' simulation has given every reader a whole optimizer state. Only the owner has one,
// and also receives the others' gradients.
void count_owners_memory(Simulation& simulation, const std::vector<OwnedWeights>& groups,
                         const PlanSimulation& run) {
  for (int rank = 0; rank < std::ssize(simulation.ranks); ++rank) {
    MemoryUse& memory = simulation.ranks[rank].memory;
    int64_t owned = 0;
    int64_t largest = 0;
    int64_t held = 0;
    for (const OwnedWeights& group : groups) {
      const bool reads = std::ranges::count(group.readers, rank) > 0;
      const int64_t others = std::ssize(group.readers) - (reads ? 1 : 0);
      held += reads || group.owner == rank ? group.bytes : 0;
      if (group.owner == rank) {
        owned += group.bytes;
        largest = std::max(largest, group.largest_bytes);
        memory.weight_bytes += reads ? 0 : group.bytes;
        memory.gradient_bytes += others * group.bytes;
      }
    }
    // Relays sum the gradients of an owner that has more than its share.
    memory.gradient_bytes = std::min(memory.gradient_bytes, 3 * held);
    memory.optimizer_bytes = run.optimizer_buffers * owned;
    if (rank < std::ssize(run.overhead)) {
      const RankOverhead& overhead = run.overhead[rank];
      memory.temporary_bytes =
          overhead.largest_weight_copies * largest + overhead.weight_copies * held;
    }
    if (run.script->delays) {  // two versions beside the owner's, and the previous gradients
      memory.weight_bytes += held + owned;
      memory.gradient_bytes += owned;
    }
  }
}

}  // namespace

PlanLoad load_of_sizes(const Plan& plan, const Profile& profile, const LoweredSchedule& lowered,
                       int64_t batch) {
  const std::vector<int64_t>& sizes = plan.microbatch_sizes;
  if (std::ssize(sizes) != lowered.microbatches_per_step) {
    return {};
  }
  const double mean_size = static_cast<double>(std::reduce(sizes.begin(), sizes.end())) /
                           static_cast<double>(sizes.size());
  const double even_samples = static_cast<double>(batch) / static_cast<double>(sizes.size());
  const std::vector<StageCost> even = stage_costs(plan, profile, even_samples);
  std::map<int64_t, std::vector<StageCost>> costs = {{0, std::vector<StageCost>(even.size())}};
  for (const int64_t size : sizes) {
    if (!costs.contains(size)) {
      costs[size] =
          stage_costs(plan, profile, even_samples * static_cast<double>(size) / mean_size);
    }
  }
  PlanLoad load;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    LoadOfStage& own = load.stages.emplace_back();
    const double even_s = pass_seconds_of(even[stage]);
    for (const int64_t size : sizes) {
      own.durations.push_back(even_s > 0 ? pass_seconds_of(costs[size][stage]) / even_s : 1);
    }
    for (const int rank : lowered.stage_ranks[stage]) {
      int64_t largest = 0;
      for (const Action& action : lowered.ranks[rank]) {
        if (action.kind == ActionKind::kForward) {
          largest = std::max(largest, sizes[action.first]);
        }
      }
      own.replicas.push_back({.stash_factor = static_cast<double>(largest) / mean_size});
    }
  }
  return load;
}

void add_script_costs(Simulation& simulation, const Plan& plan, const Profile& profile,
                      const Cluster& cluster, const PlanSimulation& run) {
  const StepParts parts(simulation, plan, profile, cluster, run);
  simulation.script_s = run.script->calls * parts.script_call_s() + parts.script_update_s();
  simulation.step_s = whole_step_s(parts, simulation, *run.script);
  count_owners_memory(simulation, parts.weights(), run);
  for (RankSimulation& rank : simulation.ranks) {
    rank.memory.stash_bytes *= 1 + plan.pending_calls;
  }
}

std::vector<double> exchanged_bytes_by_rank(const Plan& plan, const Profile& profile,
                                            const PlanSimulation& run) {
  const ScriptCosts& script = *run.script;
  const double gradients = script.gradient_share * (script.sums_calls ? 1 : script.calls);
  std::vector<double> sent(plan.workers);
  for (const auto& [ends, flow] : weight_traffic(plan, profile, run).between_processes) {
    sent[ends.first] += flow.bytes;
    sent[ends.second] += gradients * flow.bytes;
  }
  return sent;
}

}  // namespace millrace
