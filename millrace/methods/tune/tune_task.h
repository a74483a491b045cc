// Tunes one task: searches, picks a winner, and decides whether training should use it.
#pragma once

#include <map>
#include <string>

#include "millrace/methods/tune/compiler.h"
#include "millrace/methods/tune/runner.h"
#include "millrace/methods/tune/search.h"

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

// Shared by all tasks. The first kernel that does not compile, load or pass its check turns it off.
struct CodeGeneration {
  bool enabled = false;
  CompilerCommand compiler{};
  std::function<void(const Error&)> on_failure{};
};

// Measures one task's schedules on this machine, as generated code and on the precompiled kernel.
class TaskCandidates {
 public:
  // `products` is the run's. `generation` outlives this.
  TaskCandidates(const KernelTask& task, ProductKernel products, LibraryKernel library,
                 CodeGeneration& generation);

  const ScheduleSpace& space() const { return space_; }
  double naive_time_s() { return runner_.naive_time_s(); }
  // Compiled and checked, and valid until the next call. Null if there is none.
  const GeneratedKernel* generated(const KernelKnobs& knobs);
  double time_s(const KernelKnobs& knobs);  // of the faster form
  // Checks `winner` against the library, and calls confirm_winner() with its generated code if that
  // beats the precompiled kernel by the same rule.
  void confirm(const KernelKnobs& winner, TuningRecord& record);

 private:
  ScheduleSpace space_;
  TaskRunner runner_;
  LibraryKernel library_;
  CodeGeneration& generation_;
  std::map<std::string, GeneratedKernel> by_source_;  // several schedules may give one source
  int64_t num_compiled_ = 0;
};

// `progress` is told the share of the trials that is done.
TuningRecord tune_task(TaskCandidates& candidates, const SearchBudget& budget,
                       const std::vector<TuningRecord>& history,
                       const std::function<void(double)>& progress);

}  // namespace millrace::tune
