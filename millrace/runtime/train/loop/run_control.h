// RunControl: what the owner of a TrainingLoop may change while it runs, and how a call from a
// callback, which runs in process 0 only, reaches the other processes.
#pragma once

#include <atomic>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/core/events.h"
#include "millrace/model/model.h"
#include "millrace/runtime/train/external_model.h"
#include "millrace/runtime/worker/update/step_overrides.h"

namespace millrace {

struct ForwardedCall {
  std::string method;
  std::vector<std::string> words{};
  StateDict tensors{};
};

struct RunControl {
  bool recovers = false;            // SessionSetup's
  bool saves_in_background = true;  // process 0's counts; see Trainer

  // Process 0's values reach the others when fit() begins, and after every callback.
  bool pauses = false;  // SegmentOptions'
  StepOverrides overrides{};

  std::atomic<bool> stops_early{false};  // in any process

  // Called in process 0; see Trainer. `update` is set in all processes or in none.
  std::function<StateDict(const StateDict& gradients, double loss)> update{};
  Handlers<int64_t, int64_t> on_epoch{};
  std::function<std::string()> user_text{};
  std::function<StateDict()> user_tensors{};
  std::optional<ExternalModel> external{};  // takes effect when a run starts or is replaced

  // Makes process 0's call in another process.
  std::function<void(const ForwardedCall&)> serve{};
  bool allows_calls = false;  // the other processes are waiting for them
};

// Gives a variable a value until the end of the scope.
template <typename T>
class ScopedValue {
 public:
  ScopedValue(T& variable, T value) : variable_(variable), saved_(std::exchange(variable, value)) {}
  ~ScopedValue() { variable_ = saved_; }
  ScopedValue(const ScopedValue&) = delete;
  ScopedValue& operator=(const ScopedValue&) = delete;

 private:
  T& variable_;
  T saved_;
};

}  // namespace millrace
