#include "millrace/planning/sim/script_step.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <ranges>
#include <set>
#include <tuple>
#include <utility>

#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/internal/event_graph.h"
#include "millrace/planning/sim/script_costs.h"
#include "millrace/planning/sim/weight_traffic.h"

namespace millrace {
namespace {

using internal::EventGraph;
using Event = EventGraph::Event;
constexpr Event kStart = EventGraph::kStart;

// Under a delay, steps overlap. The period is that of the last two.
constexpr int kDelayedSteps = 4;

// Overlapping calls are steady once as many have ended as may be in flight.
int calls_per_simulated_step(const Plan& plan, const ScriptCosts& script) {
  return std::min(script.calls, 2 * plan.pending_calls + 3);
}

bool is_forward_action(const Action& action) {
  return action.kind == ActionKind::kForward || action.kind == ActionKind::kSendForward ||
         action.kind == ActionKind::kReceiveForward;
}

bool adds_weight_gradients(const Action& action) {
  return action.kind == ActionKind::kBackward || action.kind == ActionKind::kWeightGradient;
}

// Returns by rank how much longer it computes, because others of the plan share its machine.
std::vector<double> slowdowns_of_sharing(const Plan& plan, const Cluster& cluster,
                                         const std::vector<SharedMachine>& machines) {
  std::vector<double> slowdowns(plan.workers, 1);
  for (const SharedMachine& machine : machines) {
    std::vector<double> used;
    double all = 0;
    for (const int64_t rank : machine.ranks) {
      all += cluster.speed_of(static_cast<int>(rank));
      if (!plan.stages_of_rank(static_cast<int>(rank)).empty()) {
        used.push_back(cluster.speed_of(static_cast<int>(rank)));
      }
    }
    const double slowdown = std::reduce(used.begin(), used.end()) / (machine.share * all);
    for (const int64_t rank : machine.ranks) {
      slowdowns.at(rank) = used.size() > 1 ? std::max(1.0, slowdown) : 1;
    }
  }
  return slowdowns;
}

// The events of one call. A process is named by its first rank.
struct CallEvents {
  std::vector<Event> last;                          // by rank
  std::map<std::pair<int, int64_t>, Event> inputs;  // by process and microbatch
  std::map<std::pair<int, int>, Event> weights;     // by process and the layer that needs them
  std::map<std::pair<int, int>, Event> gradients;   // by process and the layer that finishes them
  // By sending rank, both stages and microbatch.
  std::map<std::tuple<int, int, int, int64_t>, Event> messages;
};

class StepSimulator {
 public:
  StepSimulator(const Simulation& passes, const Plan& plan, const Profile& profile,
                const Cluster& cluster, const PlanSimulation& run)
      : passes_(passes),
        plan_(plan),
        profile_(profile),
        cluster_(cluster),
        script_(*run.script),
        processes_(first_ranks_of_processes(plan, run)),
        owned_(owned_slices(plan, profile, run.ties)),
        traffic_(weight_traffic(plan, profile, run)),
        graph_(cluster, processes_, script_.messages),
        background_(processes_.size()),
        sent_bytes_(processes_.size()) {
    const std::vector<int> stages = stage_of_each_layer(plan, profile);
    layers_of_stage_.resize(plan.stages.size());
    for (int layer = 0; layer < std::ssize(stages); ++layer) {
      layers_of_stage_[stages[layer]].push_back(layer);
      for (const int rank : plan.stages[stages[layer]].ranks) {
        members_[processes_[rank]].layers.insert(layer);
        members_[processes_[rank]].ranks.insert(rank);
      }
    }
    for (const WeightBucket& bucket : traffic_.buckets) {
      members_.try_emplace(bucket.owner);
    }
    members_.try_emplace(0);
  }

  void run(Simulation& result) {
    const int calls = calls_per_simulated_step(plan_, script_);
    const int steps = script_.delays ? kDelayedSteps : 1;
    std::vector<Event> starts = {kStart};
    Event earlier_gradients = kStart;
    for (int step = 0; step < steps; ++step) {
      share_ = 1.0 / steps;
      const auto [returned, gradients] = add_step(starts.back(), calls);
      starts.push_back(graph_.join(
          returned, script_.delays ? std::exchange(earlier_gradients, gradients) : gradients));
    }
    graph_.run();
    const int periods = (steps + 1) / 2;
    result.step_s = (graph_.end_s(starts.back()) - graph_.end_s(starts[steps - periods])) / periods;
    if (const int window = plan_.pending_calls + 1; script_.calls > calls) {
      const double window_s =
          graph_.end_s(issued_.back()) - graph_.end_s(issued_[issued_.size() - 1 - window]);
      result.step_s += (script_.calls - calls) * window_s / window;
    }
    result.script_s = script_.calls * script_call_s() + update_s(0) + optimizer_s();
    for (std::size_t rank = 0; rank < result.ranks.size(); ++rank) {
      result.ranks[rank].busy_s = 0;
      result.ranks[rank].sent_bytes = sent_bytes_[rank];
    }
    for (const auto& [rank, event] : computing_) {
      result.ranks[rank].busy_s += graph_.busy_s(event) / (steps * calls);
    }
  }

 private:
  struct Member {
    std::set<int> ranks;
    std::set<int> layers;
  };

  // The script's time between two calls.
  double script_call_s() const {
    return script_.call_s + script_.call_s_per_worker * static_cast<double>(members_.size() - 1);
  }

  // The script's time in the optimizer, for the weights that workers own.
  double optimizer_s() const {
    int64_t layers = 0;
    for (const OwnedWeights& group : owned_) {
      layers += processes_[group.owner] != 0 && !group.is_tied ? 1 : 0;
    }
    return script_.step_s_per_handle_layer * static_cast<double>(layers);
  }

  double update_s(int process) const {
    double seconds = 0;
    for (const OwnedWeights& group : owned_) {
      if (processes_[group.owner] == process) {
        seconds += script_.update_factor * group.update_s / cluster_.speed_of(group.owner);
      }
    }
    return seconds;
  }

  // Returns the share of the batch in a microbatch.
  double share_of_batch(int64_t microbatch) const {
    const std::vector<int64_t>& sizes = plan_.microbatch_sizes;
    return std::ssize(sizes) == num_parts_ ? static_cast<double>(sizes[microbatch]) / all_sizes_
                                           : 1 / static_cast<double>(num_parts_);
  }

  Event send(int from, int to, double bytes, Event after, double messages = 1) {
    sent_bytes_[from] += from == to ? 0 : share_ * bytes;
    return graph_.transfer(from, to, bytes, messages, after);
  }

  // When the first and the last of a simulated bucket's messages are at a process.
  struct BucketEvents {
    Event first = kStart;
    Event last = kStart;
  };

  BucketEvents joined(BucketEvents one, BucketEvents other) {
    const Event last = graph_.join(one.last, other.last);
    const bool are_whole = one.first == one.last && other.first == other.last;
    return {are_whole ? last : graph_.join(one.first, other.first), last};
  }

  // In a ring, the first message goes on while the others arrive.
  BucketEvents send_bucket(const WeightBucket& bucket, int from, int to, double share,
                           BucketEvents ready) {
    const double bytes = share * static_cast<double>(bucket.bytes);
    const double messages =
        std::max(1.0, static_cast<double>(bucket.bytes) / traffic_.message_bytes);
    if (!bucket.is_in_ring || messages < 2) {
      const Event sent = send(from, to, bytes, ready.last, messages);
      return {sent, sent};
    }
    const Event first = send(from, to, bytes / messages, ready.first);
    const Event others = send(from, to, bytes - bytes / messages, ready.first, messages - 1);
    return {first, graph_.join(others, ready.last)};
  }

  // Returns when the script has the last call's outputs, and when the owners have the gradients.
  std::pair<Event, Event> add_step(Event start, int calls) {
    std::map<int, Event> updated;
    for (const int process : std::views::keys(members_)) {
      const Event asked = process == 0 ? start : graph_.transfer(0, process, 0, 1, start);
      updated[process] = graph_.work(process, update_s(process), asked);
    }
    Event returned = graph_.work(0, optimizer_s(), updated[0]);
    const double of_step = share_;
    CallEvents call;
    for (int index = 0; index < calls; ++index) {
      call = start_call(graph_.work(0, script_call_s(), returned), updated);
      const double of_call = of_step * script_.calls / calls;
      share_ = of_call;
      add_inputs(call, /*is_first_turn=*/true);
      share_ = of_step;
      if (index == 0) {
        add_weights(call);
      }
      share_ = of_call;
      add_inputs(call, /*is_first_turn=*/false);
      returned = add_phases(call);
    }
    share_ = of_step;
    if (!script_.sums_calls) {
      return {returned, returned};
    }
    call.gradients.clear();
    command_all(call, returned);
    add_gradients(call);
    return {returned, reply_all(call, 0)};
  }

  // Sends each worker its command, with the inputs that are not streamed.
  CallEvents start_call(Event issued, const std::map<int, Event>& updated) {
    const auto after_earlier_calls = [this](int rank, Event event) {
      const std::vector<Event>& ends = background_[rank];
      const int64_t index = std::ssize(ends) - 1 - plan_.pending_calls;
      return index < 0 ? event : graph_.join(event, ends[index]);
    };
    issued_.push_back(after_earlier_calls(0, issued));
    CallEvents call;
    call.last.resize(processes_.size(), kStart);
    for (const auto& [process, member] : members_) {
      double bytes = 0;
      for (const ScriptInput& input : script_.inputs) {
        bytes += !input.is_streamed && reads(member, input) ? input.bytes : 0;
      }
      const double repeats =
          static_cast<double>(script_.calls) / calls_per_simulated_step(plan_, script_);
      sent_bytes_[0] += process == 0 ? 0 : share_ * repeats * bytes;
      const Event ready =
          graph_.join(graph_.transfer(0, process, bytes, 1, issued_.back()), updated.at(process));
      call.last[process] = after_earlier_calls(process, ready);
      for (const int rank : member.ranks) {
        call.last[rank] = after_earlier_calls(rank, ready);
      }
    }
    return call;
  }

  static bool reads(const Member& member, const ScriptInput& input) {
    return input.layers.empty() || std::ranges::any_of(input.layers, [&member](int64_t layer) {
             return member.layers.contains(static_cast<int>(layer));
           });
  }

  std::set<int64_t> microbatches_of(const std::set<int>& ranks, int only_stage = -1) const {
    std::set<int64_t> microbatches;
    for (const int rank : ranks) {
      for (const TraceEvent& event : passes_.trace.ranks[rank].events) {
        const Action& action = event.action;
        if (action.kind == ActionKind::kForward && (only_stage < 0 || action.stage == only_stage)) {
          microbatches.insert_range(std::views::iota(action.first, action.last + 1));
        }
      }
    }
    return microbatches;
  }

  void add_inputs(CallEvents& call, bool is_first_turn) {
    for (const auto& [process, member] : members_) {
      double bytes = 0;
      for (const ScriptInput& input : script_.inputs) {
        bytes += input.is_streamed && reads(member, input) ? input.bytes : 0;
      }
      if (process == 0 || bytes == 0) {
        continue;
      }
      const std::set<int64_t> microbatches = microbatches_of(member.ranks);
      for (const int64_t each : microbatches) {
        if ((each == *microbatches.begin()) == is_first_turn) {
          call.inputs[{process, each}] =
              send(0, process, bytes * share_of_batch(each), issued_.back());
        }
      }
    }
  }

  // Returns the first of the process's layers that can read the bucket.
  int layer_of(int process, const WeightBucket& bucket) const {
    const std::set<int>& layers = members_.at(process).layers;
    const auto found = layers.lower_bound(bucket.first_layer);
    return found == layers.end() ? -1 : *found;
  }

  // Returns the buckets' indices with their hops, in the order in which weights take them.
  auto hops_in_turn(BucketRoute WeightBucket::*kind) const {
    std::multimap<std::size_t, std::pair<std::size_t, BucketRoute::Hop>> by_turn;
    for (std::size_t index = 0; index < traffic_.buckets.size(); ++index) {
      const WeightBucket& bucket = traffic_.buckets[index];
      for (const BucketRoute::Hop& hop : (bucket.*kind).hops) {
        const int sender = kind == &WeightBucket::weights ? hop.from : hop.to;
        by_turn.emplace(turn_of_bucket(bucket, index, bucket.*kind, sender), std::pair(index, hop));
      }
    }
    return std::ranges::to<std::vector>(std::views::values(by_turn));
  }

  void add_weights(CallEvents& call) {
    std::vector<Event> ring_turns = call.last;                 // a ring's members send in turn
    std::map<std::pair<std::size_t, int>, BucketEvents> held;  // by bucket and process
    for (const auto& [index, hop] : hops_in_turn(&WeightBucket::weights)) {
      const WeightBucket& bucket = traffic_.buckets[index];
      const auto [from, to] = hop;
      const Event turn = (bucket.is_in_ring ? ring_turns : call.last)[from];
      const BucketEvents ready = joined(held[{index, from}], {turn, turn});
      ring_turns[from] = bucket.is_in_ring ? ready.first : ring_turns[from];
      const BucketEvents arrived = held[{index, to}] = send_bucket(bucket, from, to, 1, ready);
      Event& all = call.weights[{to, layer_of(to, bucket)}];
      all = graph_.join(all, arrived.last);
    }
  }

  void add_gradients(CallEvents& call) {
    std::vector<Event> ends = call.last;
    for (const auto& [process, member] : members_) {
      for (const int rank : member.ranks) {
        ends[process] = graph_.join(ends[process], call.last[rank]);
      }
      call.last[process] = graph_.join(ends[process], kStart);
    }
    std::vector<Event> ring_turns(ends.size(), kStart);
    std::map<std::pair<std::size_t, int>, BucketEvents> summed;  // the terms of the receivers
    for (const auto& [index, hop] : std::views::reverse(hops_in_turn(&WeightBucket::gradients))) {
      const WeightBucket& bucket = traffic_.buckets[index];
      const auto [from, to] = hop;
      const auto early = call.gradients.find({to, layer_of(to, bucket)});
      Event own = early == call.gradients.end() ? ends[to] : early->second;
      own = bucket.is_in_ring ? graph_.join(own, ring_turns[to]) : own;
      const BucketEvents ready = joined(summed[{index, to}], {own, own});
      ring_turns[to] = bucket.is_in_ring ? ready.first : ring_turns[to];
      BucketEvents& sum = summed[{index, from}];
      sum = joined(sum, send_bucket(bucket, to, from, script_.gradient_share, ready));
      if (from == bucket.owner) {
        graph_.order(sum.last, call.last[from]);
      }
    }
  }

  // Copies between the GPUs of a process: weights before the passes, or gradients after them.
  void add_local_copies(CallEvents& call, bool are_gradients) {
    const std::vector<Event> before = call.last;
    for (const LocalCopy& copy : traffic_.local_copies) {
      const int from = are_gradients ? copy.reader : copy.source;
      const int to = are_gradients ? copy.source : copy.reader;
      if (!are_gradients || copy.has_gradient) {
        call.last[to] =
            graph_.join(call.last[to], graph_.transfer(from, to, copy.bytes, 1, before[from]));
      }
    }
  }

  // Returns the bytes of the batch's outputs that a process computes.
  double output_bytes_of(const Member& member, double whole_bytes) const {
    double share = 0;
    for (const int64_t each : microbatches_of(member.ranks, plan_.num_stages() - 1)) {
      share += share_of_batch(each);
    }
    return share * whole_bytes;
  }

  // Returns when the script has every process's reply.
  Event reply_all(const CallEvents& call, double output_bytes) {
    const Event all = graph_.join(kStart, kStart);
    for (const auto& [process, member] : members_) {
      Event done = call.last[process];
      for (const int rank : member.ranks) {
        done = graph_.join(done, call.last[rank]);
      }
      graph_.order(send(process, 0, output_bytes_of(member, output_bytes), done), all);
    }
    return all;
  }

  void command_all(CallEvents& call, Event issued, double gradient_bytes = 0) {
    for (const auto& [process, member] : members_) {
      const Event arrived = send(0, process, output_bytes_of(member, gradient_bytes), issued);
      call.last[process] = graph_.join(call.last[process], arrived);
      for (const int rank : member.ranks) {
        call.last[rank] = graph_.join(call.last[rank], arrived);
      }
    }
  }

  // Returns when the script goes on. Under gpipe it reads the outputs before the backward passes,
  // and does not wait for those if the workers sum the gradients.
  Event add_phases(CallEvents& call) {
    const auto output_bytes = static_cast<double>(script_.output_bytes);
    const bool has_two_phases = plan_.schedule.starts_with("gpipe");
    add_local_copies(call, /*are_gradients=*/false);
    add_passes(call, /*forward=*/true, /*backward=*/!has_two_phases);
    Event returned = kStart;
    if (has_two_phases) {
      returned = reply_all(call, output_bytes);
      command_all(call, returned, output_bytes);
      for (std::size_t rank = 0; rank < background_.size(); ++rank) {
        if (!background_[rank].empty()) {
          call.last[rank] = graph_.join(call.last[rank], background_[rank].back());
        }
      }
      add_passes(call, /*forward=*/false, /*backward=*/true);
    }
    add_local_copies(call, /*are_gradients=*/true);
    if (has_two_phases && script_.sums_calls) {
      for (std::size_t rank = 0; rank < background_.size(); ++rank) {
        background_[rank].push_back(call.last[rank]);
      }
      return returned;
    }
    if (!script_.sums_calls) {
      add_gradients(call);
    }
    return reply_all(call, has_two_phases ? 0 : output_bytes);
  }

  void add_passes(CallEvents& call, bool forward, bool backward) {
    for (const RankTrace& rank : passes_.trace.ranks) {
      std::map<int, const TraceEvent*> last_to_add;  // by stage
      for (const TraceEvent& event : rank.events) {
        if (adds_weight_gradients(event.action)) {
          last_to_add[event.action.stage] = &event;
        }
      }
      for (const TraceEvent& event : rank.events) {
        const Action& action = event.action;
        if (!(is_forward_action(action) ? forward : backward)) {
          continue;
        }
        if (is_compute(action.kind)) {
          const bool is_background = !forward && script_.sums_calls;
          add_pass(call, rank.rank, event, last_to_add[action.stage] == &event, is_background);
        } else if (is_send(action.kind) || is_receive(action.kind)) {
          add_message(call, rank.rank, event);
        }
      }
    }
  }

  void add_message(CallEvents& call, int rank, const TraceEvent& event) {
    const Action& action = event.action;
    const bool sends = is_send(action.kind);
    const auto [place, is_new] = call.messages.try_emplace(
        sends ? std::tuple(rank, action.stage, action.peer_stage, action.first)
              : std::tuple(action.peer, action.peer_stage, action.stage, action.first));
    if (is_new) {
      place->second = graph_.join(kStart, kStart);
    }
    if (sends) {
      const double bytes =
          static_cast<double>(event.bytes * num_parts_) * share_of_batch(action.first);
      graph_.order(send(rank, action.peer, bytes, call.last[rank]), place->second);
    } else {
      call.last[rank] = graph_.join(call.last[rank], place->second);
    }
  }

  // A stage's first forward pass waits for each layer's weights. Its last backward pass releases
  // each layer's gradients, if the rank is alone in its process.
  void add_pass(CallEvents& call, int rank, const TraceEvent& event, bool finishes_gradients,
                bool is_background) {
    const Action& action = event.action;
    const int process = processes_[rank];
    Event& last = call.last[rank];
    const auto compute = [&](double seconds) {
      last = graph_.work(rank, seconds, last, is_background);
      computing_.emplace_back(rank, last);
    };
    const double seconds = slowdowns_[rank] * (event.end_s - event.start_s - event.wait_s);
    const bool is_forward = action.kind == ActionKind::kForward;
    if (const auto input = call.inputs.find({process, action.first});
        is_forward && input != call.inputs.end()) {
      last = graph_.join(last, input->second);
    }
    const bool is_alone = members_.at(process).ranks.size() == 1;
    const bool is_divided =
        is_forward
            ? !call.weights.empty() && started_.emplace(issued_.size(), rank, action.stage).second
            : finishes_gradients && is_alone && !script_.sums_calls && !traffic_.buckets.empty();
    if (!is_divided) {
      compute(seconds);
      return;
    }
    std::vector<int> layers = layers_of_stage_[action.stage];
    if (!is_forward) {
      std::ranges::reverse(layers);
    }
    const auto time_of = [&](int layer) {
      constexpr double kLeastS = 1e-12;
      const LayerProfile& own = profile_.layers[layer];
      return kLeastS + (is_forward ? own.forward_s : own.backward_s());
    };
    const double whole_s =
        std::ranges::fold_left(layers | std::views::transform(time_of), 0.0, std::plus());
    for (const int layer : layers) {
      if (const auto arrived = call.weights.find({process, layer});
          is_forward && arrived != call.weights.end()) {
        last = graph_.join(last, arrived->second);
      }
      compute(seconds * time_of(layer) / whole_s);
      if (!is_forward) {
        call.gradients[{process, layer}] = last;
      }
    }
  }

  const Simulation& passes_;
  const Plan& plan_;
  const Profile& profile_;
  const Cluster& cluster_;
  const ScriptCosts& script_;
  const std::vector<int> processes_;  // by rank
  const std::vector<OwnedWeights> owned_;
  const WeightTraffic traffic_;
  const std::vector<double> slowdowns_ = slowdowns_of_sharing(plan_, cluster_, script_.machines);
  const int64_t num_parts_ = schedule_config(plan_).num_parts();
  const double all_sizes_ = static_cast<double>(
      std::reduce(plan_.microbatch_sizes.begin(), plan_.microbatch_sizes.end()));
  std::vector<std::vector<int>> layers_of_stage_;
  std::map<int, Member> members_;  // the processes that take part
  EventGraph graph_;
  std::vector<Event> issued_;                   // when the script has started each call
  std::vector<std::vector<Event>> background_;  // by rank, the end of each call's backward phase
  std::set<std::tuple<std::size_t, int, int>> started_;  // calls, ranks and stages
  std::vector<std::pair<int, Event>> computing_;         // with the ranks
  double share_ = 1;  // how often a transfer that is added now occurs in a step
  std::vector<double> sent_bytes_;
};

}  // namespace

int simulated_calls(const Plan& plan, const ScriptCosts& script) {
  return calls_per_simulated_step(plan, script) * (script.delays ? kDelayedSteps : 1);
}

void simulate_script_step(Simulation& simulation, const Plan& plan, const Profile& profile,
                          const Cluster& cluster, const PlanSimulation& run) {
  StepSimulator(simulation, plan, profile, cluster, run).run(simulation);
}

}  // namespace millrace
