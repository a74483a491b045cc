// One value for what is alike in a recording.
#include <algorithm>
#include <functional>
#include <iterator>
#include <map>
#include <numeric>
#include <tuple>
#include <utility>

#include "millrace/base/median.h"
#include "millrace/methods/replay/averaged.h"
#include "millrace/methods/replay/recording.h"

namespace millrace {
namespace {

// What actions of one rank must share to stand for each other.
using ActionKey = std::tuple<ActionKind, int, int, int, int64_t, int, std::size_t>;

ActionKey key_of(const RecordedAction& each) {
  const Action& action = each.action;
  return {action.kind,  action.stage,    action.peer, action.peer_stage, action.num_microbatches(),
          each.ordinal, each.asks.size()};
}

// Consecutive durations whose sum is steady while the boundaries between them move: the pieces of
// a pass between its buckets, or buckets that overlap and finish in any order. A low quantile of
// each piece would add up to less than any pass ever took.
using Pieces = std::vector<double>;

double sum_of(const Pieces& pieces) { return std::accumulate(pieces.begin(), pieces.end(), 0.0); }

// The observation whose sum is the quantile of all sums.
Pieces typical_pieces(const std::vector<Pieces>& observed, double share) {
  std::vector<double> sums;
  std::ranges::transform(observed, std::back_inserter(sums), sum_of);
  const auto chosen = std::ranges::find(sums, quantile(sums, share));
  return observed[static_cast<std::size_t>(chosen - sums.begin())];
}

std::vector<Pieces> means_of_fifths(const std::vector<Pieces>& observed) {
  const std::size_t groups = std::min<std::size_t>(observed.size(), 5);
  std::vector<Pieces> means(groups, Pieces(observed.front().size()));
  for (std::size_t group = 0; group < groups; ++group) {
    const std::size_t begin = observed.size() * group / groups;
    const std::size_t end = observed.size() * (group + 1) / groups;
    for (std::size_t i = begin; i < end; ++i) {
      for (std::size_t k = 0; k < observed[i].size(); ++k) {
        means[group][k] += observed[i][k] / static_cast<double>(end - begin);
      }
    }
  }
  return means;
}

// What stands for all observations, which are in the run's order.
using SummarizePieces = std::function<Pieces(const std::vector<Pieces>&)>;

void typical_actions(std::vector<RecordedAction>& actions, const SummarizePieces& summarize) {
  std::map<ActionKey, std::vector<RecordedAction*>> groups;
  for (RecordedAction& each : actions) {
    groups[key_of(each)].push_back(&each);
  }
  for (const auto& [key, group] : groups) {
    std::vector<Pieces> gaps;
    std::vector<Pieces> observed;
    for (const RecordedAction* each : group) {
      gaps.emplace_back(1, each->gap_s);
      Pieces& pieces = observed.emplace_back();
      std::ranges::transform(each->asks, std::back_inserter(pieces), &Ask::after_s);
      pieces.push_back(each->own_s);
    }
    const double gap_s = summarize(gaps).front();
    const Pieces pieces = summarize(observed);
    for (RecordedAction* each : group) {
      each->gap_s = gap_s;
      each->own_s = pieces.back();
      for (std::size_t k = 0; k < each->asks.size(); ++k) {
        each->asks[k].after_s = pieces[k];
      }
    }
  }
}

// The buckets of one stage and update, in order, or one blocking reduction.
using Round = std::vector<RecordedReduction*>;

std::vector<Round> rounds_of(std::vector<RecordedReduction>& reductions) {
  std::vector<Round> rounds;
  std::map<std::pair<int, std::vector<int>>, std::size_t> latest;  // by stage and ranks
  for (RecordedReduction& each : reductions) {
    if (!each.beside) {
      rounds.push_back({&each});
      continue;
    }
    const auto [round, first] = latest.try_emplace({each.stage, each.ranks});
    if (first || each.number <= rounds[round->second].back()->number) {
      round->second = rounds.size();
      rounds.emplace_back();
    }
    rounds[round->second].push_back(&each);
  }
  return rounds;
}

void typical_reductions(std::vector<RecordedReduction>& reductions,
                        const SummarizePieces& summarize) {
  using RoundKey = std::tuple<int, std::vector<int>, bool, int, std::vector<int64_t>>;
  std::map<RoundKey, std::vector<Round>> groups;
  for (Round& round : rounds_of(reductions)) {
    std::vector<int64_t> bytes;
    std::ranges::transform(round, std::back_inserter(bytes), &RecordedReduction::bytes);
    const RecordedReduction& first = *round.front();
    groups[{first.stage, first.ranks, first.beside, first.number, bytes}].push_back(
        std::move(round));
  }
  for (const auto& [key, group] : groups) {
    std::vector<Pieces> observed;
    for (const Round& round : group) {
      std::ranges::transform(round, std::back_inserter(observed.emplace_back()),
                             &RecordedReduction::own_s);
    }
    const Pieces pieces = summarize(observed);
    for (const Round& round : group) {
      for (std::size_t k = 0; k < round.size(); ++k) {
        round[k]->own_s = pieces[k];
        round[k]->latency_s = std::min(round[k]->latency_s, pieces[k]);
      }
    }
  }
}

Recording summarized(Recording recording, const SummarizePieces& summarize) {
  for (std::vector<RecordedAction>& actions : recording.actions) {
    typical_actions(actions, summarize);
  }
  std::map<std::pair<int, bool>, std::vector<Pieces>> wires;
  for (const RecordedMessage& message : recording.messages) {
    wires[{message.group, message.observed}].emplace_back(1, message.wire_s);
  }
  std::map<int, double> wire_s;  // of those observed, where there are any
  for (const auto& [key, values] : wires) {
    wire_s[key.first] = summarize(values).front();  // `true` comes after `false`
  }
  for (RecordedMessage& message : recording.messages) {
    message.wire_s = wire_s.at(message.group);
  }
  typical_reductions(recording.reductions, summarize);
  return recording;
}

}  // namespace

Recording typical(Recording recording, double share) {
  return summarized(std::move(recording), [share](const std::vector<Pieces>& observed) {
    return typical_pieces(observed, share);
  });
}

Recording averaged(Recording recording) {
  return summarized(std::move(recording), [](const std::vector<Pieces>& observed) {
    return typical_pieces(means_of_fifths(observed), 0.5);
  });
}

}  // namespace millrace
