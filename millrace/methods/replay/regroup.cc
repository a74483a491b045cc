#include "millrace/methods/replay/regroup.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <iterator>
#include <map>
#include <numeric>
#include <utility>

#include "millrace/base/median.h"

namespace millrace {
namespace {

// Where a replica's update is in the recording.
struct Member {
  std::size_t rank = 0;    // place
  std::size_t reduce = 0;  // actions
  std::size_t backward = 0;
};

bool makes_gradients(const Action& action) {
  return action.kind == ActionKind::kBackward || action.kind == ActionKind::kWeightGradient;
}

// All replicas of each update whose reductions and last backward are here.
std::vector<std::vector<Member>> updates_of(const Recording& recording, int stage) {
  std::map<int, std::vector<Member>> updates;  // by their first reduction
  for (std::size_t r = 0; r < recording.actions.size(); ++r) {
    bool seen = false;  // a backward since the last REDUCE
    std::size_t backward = 0;
    const std::vector<RecordedAction>& actions = recording.actions[r];
    for (std::size_t a = 0; a < actions.size(); ++a) {
      const Action& action = actions[a].action;
      if (action.stage != stage) {
        continue;
      }
      if (makes_gradients(action)) {
        backward = a;
        seen = true;
      } else if (action.kind == ActionKind::kReduce && seen && !actions[a].awaits.empty()) {
        updates[actions[a].awaits.front()].push_back({r, a, backward});
        seen = false;
      }
    }
  }
  std::vector<std::vector<Member>> whole;
  for (const auto& [reduction, members] : updates) {
    if (members.size() == recording.reductions[static_cast<std::size_t>(reduction)].ranks.size()) {
      whole.push_back(members);
    }
  }
  return whole;
}

// One reduction for each part of each message, among the ranks of `reduction`.
std::vector<int> add_parts(Recording& recording, RecordedReduction reduction,
                           const MessagePlan& plan, const ReductionLine& line) {
  const auto ranks = static_cast<double>(reduction.ranks.size());
  std::vector<int> added;
  for (const PlannedMessage& message : plan) {
    const double bytes = static_cast<double>(message.bytes) / message.parts;
    reduction.beside = true;
    reduction.bytes = std::llround(bytes * 2 * (ranks - 1) / ranks);
    reduction.own_s = line.seconds(bytes);
    reduction.latency_s = line.fixed_s;
    for (int part = 0; part < message.parts; ++part) {
      reduction.number = static_cast<int>(added.size());
      added.push_back(static_cast<int>(recording.reductions.size()));
      recording.reductions.push_back(reduction);
    }
  }
  return added;
}

// The stretches before the stage's asks stay in their actions.
void remove_asks(Recording& recording, const Member& member, int stage) {
  for (std::size_t a = member.backward; a <= member.reduce; ++a) {
    RecordedAction& action = recording.actions[member.rank][a];
    double carried_s = 0;
    std::vector<Ask> kept;
    for (const Ask& ask : action.asks) {
      carried_s += ask.after_s;
      if (recording.reductions[static_cast<std::size_t>(ask.reduction)].stage != stage) {
        kept.push_back({std::exchange(carried_s, 0), ask.reduction});
      }
    }
    action.asks = kept;
    action.own_s += carried_s;
  }
}

// Asks for what `reduce` awaits: during the backward pass if it is ready before that ends.
void add_asks(RecordedAction& backward, RecordedAction& reduce, const Readiness& readiness,
              const std::vector<FusedMessage>& messages) {
  const double whole_s = backward.total_s();
  auto reduction = reduce.awaits.begin();
  for (const FusedMessage& message : messages) {
    const double ready_s = readiness.tensors[static_cast<std::size_t>(message.last)].ready_s;
    for (int part = 0; part < message.parts; ++part, ++reduction) {
      if (ready_s >= readiness.backward_s) {
        reduce.asks.push_back({0, *reduction});
        continue;
      }
      const double left_s =
          std::min(backward.own_s, whole_s * (1 - ready_s / readiness.backward_s));
      backward.asks.push_back({backward.own_s - left_s, *reduction});
      backward.own_s = left_s;
    }
  }
}

// The median length of the updates' last backward passes, by rank.
std::map<std::size_t, double> usual_backward_s(const Recording& recording,
                                               const std::vector<std::vector<Member>>& updates) {
  std::map<std::size_t, std::vector<double>> seconds;
  for (const std::vector<Member>& members : updates) {
    for (const Member& member : members) {
      seconds[member.rank].push_back(recording.actions[member.rank][member.backward].total_s());
    }
  }
  std::map<std::size_t, double> medians;
  for (const auto& [rank, values] : seconds) {
    medians[rank] = median(values);
  }
  return medians;
}

// One action for each reduction that `reduce` awaits. They take their update's time from `step`.
std::vector<RecordedAction> split_reduce(RecordedAction reduce, RecordedAction& step,
                                         const std::vector<RecordedReduction>& reductions) {
  const auto bytes_of = [&](int reduction) {
    return static_cast<double>(reductions[static_cast<std::size_t>(reduction)].bytes);
  };
  const std::vector<int> awaited = std::exchange(reduce.awaits, {});
  const double bytes =
      std::transform_reduce(awaited.begin(), awaited.end(), 0.0, std::plus(), bytes_of);
  const double byte_s = step.own_s / std::max(bytes, 1.0);
  std::vector<RecordedAction> parts;
  for (const int reduction : awaited) {
    RecordedAction& part = parts.emplace_back(reduce);
    part.awaits.push_back(reduction);
    if (reduction != awaited.back()) {
      part.own_s = byte_s * bytes_of(reduction);
      step.own_s -= part.own_s;
    }
    reduce.asks.clear();
    reduce.gap_s = 0;
  }
  return parts;
}

}  // namespace

Readiness readiness_of(const Recording& recording, int stage,
                       const std::vector<GradientPiece>& pieces) {
  constexpr double kElementBytes = 4;
  Readiness readiness;
  for (const GradientPiece& piece : pieces) {
    readiness.tensors.push_back({0, kElementBytes * static_cast<double>(piece.range.size())});
  }
  const std::vector<std::vector<Member>> updates = updates_of(recording, stage);
  std::vector<std::vector<double>> asked(pieces.size());
  for (const std::vector<Member>& members : updates) {
    std::vector<double> latest(pieces.size(), -1);
    for (const Member& member : members) {
      const std::vector<RecordedAction>& actions = recording.actions[member.rank];
      double at_s = 0;
      std::size_t number = 0;
      for (std::size_t a = member.backward; a <= member.reduce; ++a) {
        at_s += a == member.backward ? 0 : actions[a].gap_s;
        for (const Ask& ask : actions[a].asks) {
          at_s += ask.after_s;
          const bool own =
              recording.reductions[static_cast<std::size_t>(ask.reduction)].stage == stage;
          if (own && number < pieces.size()) {
            latest[number] = std::max(latest[number], at_s);
          }
          number += own ? 1 : 0;
        }
        at_s += actions[a].own_s;
      }
      if (number != pieces.size()) {
        latest.clear();  // joined, or all at once
        break;
      }
    }
    for (std::size_t k = 0; k < latest.size(); ++k) {
      asked[k].push_back(latest[k]);
    }
  }
  readiness.recorded = !pieces.empty() && !asked.front().empty();
  std::vector<double> backward_s;
  bool halves = false;
  for (const std::vector<Member>& members : updates) {
    double longest_s = 0;
    for (const Member& member : members) {
      const RecordedAction& backward = recording.actions[member.rank][member.backward];
      longest_s = std::max(longest_s, backward.total_s());
      halves = backward.action.kind == ActionKind::kWeightGradient;
    }
    backward_s.push_back(longest_s);
  }
  readiness.backward_s = median(backward_s);
  double before_s = 0;
  for (std::size_t k = 0; k < pieces.size(); ++k) {
    const double share = halves ? pieces[k].half_done : pieces[k].done;
    before_s =
        std::max(before_s, readiness.recorded ? median(asked[k]) : share * readiness.backward_s);
    readiness.tensors[k].ready_s = before_s;
  }
  return readiness;
}

Recording regroup(Recording recording, int stage, const Readiness& readiness,
                  const std::vector<FusedMessage>& messages, const ReductionLine& line) {
  const std::vector<std::vector<Member>> updates = updates_of(recording, stage);
  const std::map<std::size_t, double> usual_s = usual_backward_s(recording, updates);
  const MessagePlan plan = to_message_plan(readiness.tensors, messages);
  for (const std::vector<Member>& members : updates) {
    const int first = recording.actions[members[0].rank][members[0].reduce].awaits.front();
    const std::vector<int> added =
        add_parts(recording, recording.reductions[static_cast<std::size_t>(first)], plan, line);
    for (const Member& member : members) {
      RecordedAction& backward = recording.actions[member.rank][member.backward];
      RecordedAction& reduce = recording.actions[member.rank][member.reduce];
      const std::size_t num_fewer =
          backward.asks.size() - std::min(backward.asks.size(), added.size());
      remove_asks(recording, member, stage);
      // An unusually long pass lost its core to messages, of which these are gone.
      backward.own_s -= std::clamp(backward.own_s - usual_s.at(member.rank), 0.0,
                                   static_cast<double>(num_fewer) * line.contention_s);
      reduce.awaits = added;
      add_asks(backward, reduce, readiness, messages);
    }
  }
  return recording;
}

Recording with_early_updates(Recording recording, int stage) {
  const auto is_step = [stage](const RecordedAction& each) {
    return each.action.stage == stage && each.action.kind == ActionKind::kStep;
  };
  for (std::vector<RecordedAction>& actions : recording.actions) {
    std::vector<RecordedAction> result;
    for (auto each = actions.begin(); each != actions.end(); ++each) {
      const bool has_parts = each->action.stage == stage && each->awaits.size() > 1;
      const auto step = has_parts ? std::find_if(each, actions.end(), is_step) : actions.end();
      if (step == actions.end()) {
        result.push_back(*each);
      } else {
        std::ranges::move(split_reduce(*each, *step, recording.reductions),
                          std::back_inserter(result));
      }
    }
    actions = std::move(result);
  }
  return recording;
}

}  // namespace millrace
