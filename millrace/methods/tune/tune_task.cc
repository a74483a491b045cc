#include "millrace/methods/tune/tune_task.h"

#include <algorithm>
#include <utility>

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

TaskCandidates::TaskCandidates(const KernelTask& task, ProductKernel products,
                               LibraryKernel library, CodeGeneration& generation)
    : space_(task, kernels::instruction_sets().back()),
      runner_(task, products),
      library_(std::move(library)),
      generation_(generation) {}

const GeneratedKernel* TaskCandidates::generated(const KernelKnobs& knobs) {
  constexpr std::size_t kMostLoaded = 1024;
  const auto source = kernel_source(space_.task(), knobs, kernels::instruction_sets().back());
  if (!generation_.enabled || !source) {
    return nullptr;
  }
  if (const auto known = by_source_.find(source->text); known != by_source_.end()) {
    return &known->second;
  }
  if (by_source_.size() == kMostLoaded) {
    by_source_.clear();
  }
  try {
    GeneratedKernel compiled = compile_kernel(*source, generation_.compiler);
    if (!runner_.has_equal_bits(compiled.kernel, knobs)) {
      throw Error(ErrorCode::kInternal, "the generated code of " +
                                            to_json(to_value(knobs, space_.task().op), -1) +
                                            " differs from the precompiled kernel");
    }
    ++num_compiled_;
    return &by_source_.emplace(source->text, std::move(compiled)).first->second;
  } catch (const Error& error) {
    generation_.enabled = false;
    generation_.on_failure(error);
    return nullptr;
  }
}

double TaskCandidates::time_s(const KernelKnobs& knobs) {
  const GeneratedKernel* code = generated(knobs);
  const double precompiled_s = runner_.time_s(knobs);
  return code == nullptr ? precompiled_s : std::min(precompiled_s, runner_.time_s(code->kernel));
}

void TaskCandidates::confirm(const KernelKnobs& winner, TuningRecord& record) {
  runner_.check_against(library_, winner);
  const GeneratedKernel* code = generated(winner);
  if (code != nullptr) {
    std::vector<double> generated_s;
    std::vector<double> precompiled_s;
    for (int round = 0; round < kConfirmationRounds; ++round) {
      generated_s.push_back(runner_.time_s(code->kernel));
      precompiled_s.push_back(runner_.time_s(winner));
    }
    record.generated = beats_in_pairs(generated_s, precompiled_s);
  }
  record.compiled = num_compiled_;
  const ScheduleCost cost = [&](const KernelKnobs& knobs) {
    return record.generated && knobs == winner ? runner_.time_s(code->kernel)
                                               : runner_.time_s(knobs);
  };
  confirm_winner(
      winner, cost, [&] { return runner_.time_s(library_); }, record);
}

TuningRecord tune_task(TaskCandidates& candidates, const SearchBudget& budget,
                       const std::vector<TuningRecord>& history,
                       const std::function<void(double)>& progress) {
  const ScheduleSpace& space = candidates.space();
  const ScheduleCost cost = [&](const KernelKnobs& knobs) { return candidates.time_s(knobs); };
  double done = 0;
  const ScheduleCost reported = [&](const KernelKnobs& knobs) {
    progress(done++ / static_cast<double>(std::min(budget.trials, space.size())));
    return cost(knobs);
  };
  TuningRecord record{space.task(), model_search(space, reported, budget, history)};
  candidates.confirm(pick_winner(record.trials, cost), record);
  return record;
}

}  // namespace millrace::tune
