#include "millrace/methods/tune/annealing.h"

#include <algorithm>
#include <cmath>
#include <unordered_map>
#include <utility>

namespace millrace::tune {
namespace {

constexpr int kAnnealingChains = 128;
constexpr int kAnnealingSteps = 500;
constexpr int kAnnealingPatience = 30;  // steps without a change among the best

// The scores of the schedules that the chains have met, and the best of them.
class Visited {
 public:
  Visited(const ScoreFunction& score, std::size_t count, const std::set<int64_t>& excluded)
      : score_(score), count_(count), excluded_(excluded) {}

  // Returns whether the best have changed.
  bool add(const std::vector<int64_t>& indices) {
    std::vector<int64_t> unknown;
    for (const int64_t index : indices) {
      if (scores_.try_emplace(index).second) {
        unknown.push_back(index);
      }
    }
    const std::vector<float> scores = unknown.empty() ? std::vector<float>() : score_(unknown);
    bool changed = false;
    for (std::size_t i = 0; i < unknown.size(); ++i) {
      scores_[unknown[i]] = scores[i];
      changed |= offer({scores[i], unknown[i]});
    }
    return changed;
  }

  float score_of(int64_t index) const { return scores_.at(index); }
  std::vector<ScoredSchedule> best() const { return {best_.rbegin(), best_.rend()}; }

 private:
  bool offer(const ScoredSchedule& schedule) {
    const bool full = best_.size() == count_;
    if (excluded_.contains(schedule.index) || (full && schedule.score <= best_.begin()->score)) {
      return false;
    }
    if (full) {
      best_.erase(best_.begin());
    }
    best_.insert(schedule);
    return true;
  }

  const ScoreFunction& score_;
  std::size_t count_;
  const std::set<int64_t>& excluded_;
  std::unordered_map<int64_t, float> scores_;
  std::set<ScoredSchedule> best_;
};

}  // namespace

Annealer::Annealer(const ScheduleSpace& space, const RandomKey& key) : space_(space), random_(key) {
  for (int chain = 0; chain < kAnnealingChains; ++chain) {
    chains_.push_back(random_.below(space.size()));
  }
}

std::vector<ScoredSchedule> Annealer::best(const ScoreFunction& score, std::size_t count,
                                           const std::set<int64_t>& excluded) {
  MILLRACE_CHECK(count > 0);
  Visited visited(score, count, excluded);
  visited.add(chains_);
  std::vector<int64_t> moves(chains_.size());
  for (int step = 0, idle = 0; step < kAnnealingSteps && idle < kAnnealingPatience; ++step) {
    for (std::size_t c = 0; c < chains_.size(); ++c) {
      moves[c] = space_.neighbour(chains_[c], random_);
    }
    idle = visited.add(moves) ? 0 : idle + 1;
    const double temperature = 1 - static_cast<double>(step) / kAnnealingSteps;
    for (std::size_t c = 0; c < chains_.size(); ++c) {
      const double gain = visited.score_of(moves[c]) - visited.score_of(chains_[c]);
      if (random_.uniform() < std::exp(gain / temperature)) {
        chains_[c] = moves[c];
      }
    }
  }
  return visited.best();
}

std::vector<int64_t> pick_diverse(const ScheduleSpace& space,
                                  std::vector<ScoredSchedule> candidates, std::size_t count) {
  std::array<std::set<int64_t>, std::tuple_size_v<KernelKnobs>> covered;
  const auto gain = [&](const ScoredSchedule& candidate) {
    const KernelKnobs knobs = space.at(candidate.index);
    float sum = candidate.score;
    for (std::size_t k = 0; k < knobs.size(); ++k) {
      sum += covered[k].contains(knobs[k]) ? 0.0F : 1.0F;
    }
    return sum;
  };
  std::vector<int64_t> picked;
  while (picked.size() < count && !candidates.empty()) {
    const auto next = std::ranges::max_element(candidates, {}, gain);
    const KernelKnobs knobs = space.at(next->index);
    for (std::size_t k = 0; k < knobs.size(); ++k) {
      covered[k].insert(knobs[k]);
    }
    picked.push_back(next->index);
    candidates.erase(next);
  }
  return picked;
}

}  // namespace millrace::tune
