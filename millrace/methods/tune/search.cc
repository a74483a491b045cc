#include "millrace/methods/tune/search.h"

#include <algorithm>
#include <set>
#include <utility>

#include "millrace/methods/tune/annealing.h"
#include "millrace/methods/tune/cost_model.h"

namespace millrace::tune {
namespace {

// The paper's batches have 64 trials, for searches of thousands.
constexpr std::size_t kSearchBatch = 16;
constexpr std::size_t kRandomPerBatch = 1;
constexpr std::size_t kCandidatesPerPick = 2;

constexpr std::size_t kPopulation = 16;
constexpr std::size_t kElites = 3;
constexpr double kMutationRate = 0.5;  // per child

class TrialLog {
 public:
  TrialLog(const ScheduleSpace& space, const ScheduleCost& cost, const SearchBudget& budget)
      : space_(space),
        cost_(cost),
        limit_(std::min(budget.trials, space.size())),
        random_(RandomKey(budget.seed).with("search")) {}

  bool done() const { return std::ssize(trials_) >= limit_; }
  const std::vector<Trial>& trials() const { return trials_; }
  const std::set<int64_t>& tried() const { return tried_; }
  RandomStream& random() { return random_; }

  double measure(int64_t index) {
    MILLRACE_CHECK(!done() && !tried_.contains(index));
    tried_.insert(index);
    const KernelKnobs knobs = space_.at(index);
    trials_.push_back({knobs, cost_(knobs)});
    return trials_.back().seconds;
  }

  // Only while it is not done.
  int64_t random_untried() {
    int64_t index = space_.draw(random_);
    while (tried_.contains(index)) {
      index = random_.below(space_.size());
    }
    return index;
  }

 private:
  const ScheduleSpace& space_;
  const ScheduleCost& cost_;
  int64_t limit_;
  RandomStream random_;
  std::vector<Trial> trials_;
  std::set<int64_t> tried_;
};

// With a probability in proportion to its score.
int64_t pick_parent(const std::vector<ScoredSchedule>& parents, RandomStream& random) {
  double rest = 0;
  for (const ScoredSchedule& parent : parents) {
    rest += parent.score;
  }
  rest *= random.uniform();
  for (const ScoredSchedule& parent : parents) {
    rest -= parent.score;
    if (rest < 0) {
      return parent.index;
    }
  }
  return parents.back().index;
}

int64_t untried_child(const ScheduleSpace& space, const std::vector<ScoredSchedule>& parents,
                      TrialLog& log) {
  const int64_t first = pick_parent(parents, log.random());
  const int64_t second = pick_parent(parents, log.random());
  int64_t child = space.crossover(first, second, log.random());
  if (log.random().uniform() < kMutationRate) {
    child = space.neighbour(child, log.random());
  }
  while (log.tried().contains(child)) {
    child = space.neighbour(child, log.random());
  }
  return child;
}

}  // namespace

std::vector<Trial> random_search(const ScheduleSpace& space, const ScheduleCost& cost,
                                 const SearchBudget& budget) {
  TrialLog log(space, cost, budget);
  while (!log.done()) {
    log.measure(log.random_untried());
  }
  return log.trials();
}

std::vector<Trial> genetic_search(const ScheduleSpace& space, const ScheduleCost& cost,
                                  const SearchBudget& budget) {
  TrialLog log(space, cost, budget);
  std::vector<ScoredSchedule> parents;  // by speed, fastest first
  while (!log.done()) {
    std::vector<ScoredSchedule> next = parents;
    next.resize(std::min(next.size(), kElites));
    for (std::size_t i = 0; i < kPopulation && !log.done(); ++i) {
      const int64_t child =
          parents.empty() ? log.random_untried() : untried_child(space, parents, log);
      next.push_back({static_cast<float>(1 / log.measure(child)), child});
    }
    std::sort(next.rbegin(), next.rend());
    parents = std::move(next);
  }
  return log.trials();
}

std::vector<Trial> model_search(const ScheduleSpace& space, const ScheduleCost& cost,
                                const SearchBudget& budget,
                                const std::vector<TuningRecord>& history, TreeObjective objective) {
  constexpr std::size_t kPicks = kSearchBatch - kRandomPerBatch;
  TrialLog log(space, cost, budget);
  ScheduleCostModel model(space, objective, history);
  Annealer annealer(space, RandomKey(budget.seed).with("annealing"));
  const ScoreFunction score = [&model](const auto& indices) { return model.scores(indices); };
  while (!log.done()) {
    if (!log.trials().empty()) {
      model.fit(log.trials());
    }
    std::vector<int64_t> picks;
    if (model.can_predict()) {
      picks = pick_diverse(space, annealer.best(score, kCandidatesPerPick * kPicks, log.tried()),
                           kPicks);
    }
    for (std::size_t i = 0; i < kSearchBatch && !log.done(); ++i) {
      log.measure(i < picks.size() ? picks[i] : log.random_untried());
    }
  }
  return log.trials();
}

}  // namespace millrace::tune
