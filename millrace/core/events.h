// The events of a run, and Callback, which receives them.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

namespace millrace {

struct Plan;   // core/plan.h
struct Trace;  // core/trace.h

struct StepEvent {
  int64_t step = 0;  // updates done so far, counted from 1
  int64_t epoch = 0;
  int64_t steps_in_epoch = 0;
  int64_t step_in_epoch = 0;
  int64_t total_steps = 0;
  double loss = 0;  // mean over the step's samples
  double loss_sum = 0;
  int64_t samples = 0;
  double samples_per_s = 0;  // over the last stretch
  double time_left_s = 0;
  double lr = 0;
  std::optional<double> gradient_norm;  // of the mean gradient before clipping, with clip_norm
  bool skipped = false;                 // no update was made: on_nonfinite = "skip", or fp16
  std::optional<double> loss_scale;     // of this step, under fp16
};

struct EvalEvent {
  int64_t epoch = 0;
  int64_t step = 0;
  double loss = 0;
  double accuracy = 0;
  int64_t correct = 0;
  int64_t samples = 0;
  int64_t predictions =
      0;  // samples, or their positions where each has a class: what accuracy is of
  struct Validation {
    double loss;
    double accuracy;
  };
  std::optional<Validation> validation{};  // of a graph that has validation nodes
  std::optional<double> rmse{};            // of a regression, in the label's units
};

struct CheckpointEvent {
  std::string path;
  int64_t step = 0;
};

struct DoneEvent {
  std::string run_dir;
  int64_t steps = 0;
  int64_t samples = 0;
  double train_s = 0;
  double accuracy = 0;
  bool interrupted = false;
  std::optional<double> rmse{};  // of the last evaluation
};

struct StartEvent {
  std::string run_dir;
  std::vector<std::string> notes;  // the planner's remarks on this run
};

// The run continues after a lost or frozen process.
struct RecoveryEvent {
  std::string method;  // "restart": from a checkpoint; "regroup": from replicas in memory
  std::string cause;
  int64_t step = 0;        // from which training continues
  int64_t steps_lost = 0;  // that had been done after it
  int workers = 0;         // from now on
  // All that the survivors go on without, by the numbers that they started with.
  std::vector<int> lost_processes{};
};

enum class RunPhase { kTraining, kEvaluating, kSaving };

// The functions to call for one kind of event, in order. It may hold none.
template <typename... Args>
class Handlers {
 public:
  Handlers() = default;
  template <typename Function>
  requires(!std::is_same_v<Function, Handlers> && std::is_invocable_v<Function&, Args...>)
      Handlers(Function function)
      : functions_{std::move(function)} {}

  void operator()(Args... args) const {
    for (const auto& function : functions_) {
      function(args...);
    }
  }
  bool empty() const { return functions_.empty(); }
  void append(const Handlers& other) {
    functions_.insert(functions_.end(), other.functions_.begin(), other.functions_.end());
  }

 private:
  std::vector<std::function<void(Args...)>> functions_;
};

// Set the fields that you need: Callback{.on_step = [](const StepEvent& event) { ... }}.
// They are called one at a time, all but on_progress on the thread that called the trainer. An
// exception from one stops the run and is rethrown there. With several processes only on_stall,
// on_heartbeat and stop_requested are called outside process 0.
struct Callback {
  Handlers<const std::string&> on_note{};     // one line for the user
  Handlers<const std::string&> on_summary{};  // a table: the plan, or measured and predicted times
  Handlers<const std::string&, double>
      on_progress{};  // a profiling task and its completed fraction
  Handlers<const StartEvent&> on_start{};
  Handlers<const StepEvent&> on_step{};
  // Once per plan: each rank's mean times over an early range of steps, and that range.
  Handlers<const Trace&, int64_t, int64_t> on_first_steps{};
  Handlers<const Plan&> on_replan{};  // before the first step of a new plan
  Handlers<const EvalEvent&> on_eval{};
  Handlers<const CheckpointEvent&> on_checkpoint{};
  Handlers<const RecoveryEvent&> on_recovery{};
  Handlers<const DoneEvent&> on_done{};

  Handlers<const std::string&> on_stall{};     // a rank of this process has long been waiting
  Handlers<RunPhase, int64_t> on_heartbeat{};  // several times per second, with the current step
  // Polled several times per second. If it returns true in any process, the pipeline drains and
  // fit() saves a checkpoint and returns.
  std::function<bool()> stop_requested{};

  Handlers<const std::string&> on_detail{};  // a note for verbose output; if unset, on_note gets it
  Handlers<const std::string&> on_brief{};   // the plan or the result, in place of on_summary
  // At the step that a checkpoint holds. on_checkpoint follows once it is on disk, which is some
  // steps later if it is written in the background.
  Handlers<const CheckpointEvent&> on_state_taken{};

  bool should_stop() const { return stop_requested && stop_requested(); }
  // Adds the handlers of `other` after these.
  void append(const Callback& other);
};

}  // namespace millrace
