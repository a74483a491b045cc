// Tunes one task: searches, picks a winner, and decides whether training should use it.
#pragma once

#include "millrace/tune/runner.h"
#include "millrace/tune/search.h"

namespace millrace::tune {

// The fastest of many noisy trials was probably lucky, so this measures the leading ones again.
KernelKnobs pick_winner(std::vector<Trial> trials, const ScheduleCost& cost);

// Measures `winner`, the default schedule and the library in turn, several times, and fills in the
// record's result. It is used if it beats each by 3% in the median, and in three rounds of four.
void confirm_winner(const KernelKnobs& winner, const ScheduleCost& cost,
                    const std::function<double()>& library_s, TuningRecord& record);

// A schedule that wins alone can lose in a training step, which leaves other data in the caches.
// Times steps with and without the winners in turn. They must be faster in two rounds of three.
bool speeds_up_steps(const std::function<double(bool tuned)>& steps_s);

// On this machine. `progress` is told the share of the trials that is done.
TuningRecord tune_task(const KernelTask& task, const SearchBudget& budget,
                       const std::vector<TuningRecord>& history, const LibraryKernel& library,
                       const std::function<void(double)>& progress);

}  // namespace millrace::tune
