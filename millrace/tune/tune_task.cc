#include "millrace/tune/tune_task.h"

#include <algorithm>

#include "millrace/base/median.h"

namespace millrace::tune {
namespace {

constexpr std::size_t kFinalists = 5;
constexpr int kFinalRounds = 3;
constexpr int kConfirmationRounds = 12;
constexpr int kStepRounds = 24;
constexpr double kMinSpeedup = 1.03;

bool beats_in_pairs(const std::vector<double>& own_s, const std::vector<double>& rival_s) {
  std::vector<double> speedups(own_s.size());
  std::ranges::transform(rival_s, own_s, speedups.begin(), std::divides<>());
  return median(speedups) >= kMinSpeedup && quantile(speedups, 0.25) > 1;
}

}  // namespace

KernelKnobs pick_winner(std::vector<Trial> trials, const ScheduleCost& cost) {
  MILLRACE_CHECK(!trials.empty());
  std::ranges::stable_sort(trials, {}, &Trial::seconds);
  trials.resize(std::min(trials.size(), kFinalists));
  std::vector<std::vector<double>> times_s(trials.size());
  for (int round = 0; round < kFinalRounds; ++round) {
    for (std::size_t t = 0; t < trials.size(); ++t) {
      times_s[t].push_back(cost(trials[t].knobs));
    }
  }
  return trials[std::ranges::min_element(times_s, {}, &median) - times_s.begin()].knobs;
}

void confirm_winner(const KernelKnobs& winner, const ScheduleCost& cost,
                    const std::function<double()>& library_s, TuningRecord& record) {
  const KernelKnobs usual = default_knobs(record.task);
  const std::array<std::function<double()>, 3> contenders = {
      [&] { return cost(winner); }, [&] { return cost(usual); }, library_s};
  std::array<std::vector<double>, 3> times_s;
  for (std::size_t round = 0; round < kConfirmationRounds; ++round) {
    for (std::size_t turn = 0; turn < contenders.size(); ++turn) {
      const std::size_t c = (round + turn) % contenders.size();
      times_s[c].push_back(contenders[c]());
    }
  }
  record.best = {winner, median(times_s[0])};
  record.default_s = median(times_s[1]);
  record.library_s = median(times_s[2]);
  record.used = beats_in_pairs(times_s[0], times_s[1]) && beats_in_pairs(times_s[0], times_s[2]);
}

bool speeds_up_steps(const std::function<double(bool tuned)>& steps_s) {
  int wins = 0;
  for (int round = 0; round < kStepRounds; ++round) {
    const bool tuned_first = round % 2 == 0;
    const double first_s = steps_s(tuned_first);
    const double second_s = steps_s(!tuned_first);
    if (tuned_first ? first_s < second_s : second_s < first_s) {
      ++wins;
    }
  }
  return 3 * wins >= 2 * kStepRounds;
}

TuningRecord tune_task(const KernelTask& task, const SearchBudget& budget,
                       const std::vector<TuningRecord>& history, const LibraryKernel& library,
                       const std::function<void(double)>& progress) {
  const ScheduleSpace space(task, kernels::instruction_sets().back());
  TaskRunner runner(task);
  const ScheduleCost cost = [&runner](const KernelKnobs& knobs) { return runner.time_s(knobs); };
  double done = 0;
  const ScheduleCost reported = [&](const KernelKnobs& knobs) {
    progress(done++ / static_cast<double>(std::min(budget.trials, space.size())));
    return cost(knobs);
  };
  TuningRecord record{task, model_search(space, reported, budget, history)};
  const KernelKnobs winner = pick_winner(record.trials, cost);
  runner.check_against(library, winner);
  confirm_winner(
      winner, cost, [&] { return runner.time_s(library); }, record);
  return record;
}

}  // namespace millrace::tune
