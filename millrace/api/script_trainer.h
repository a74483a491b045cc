// ScriptTrainer: a Trainer with the calls that only the Python package makes. Not installed.
#pragma once

#include <functional>
#include <map>
#include <string>
#include <tuple>
#include <vector>

#include "millrace/api/trainer.h"
#include "millrace/runtime/train/trial_step.h"

namespace millrace {

// What the caller keeps in a checkpoint, such as the state of its schedulers and generators.
struct UserState {
  std::string text{};  // UTF-8
  StateDict tensors{};
};

// The settings of each of an optimizer's groups, by their keys in [train].
using GroupValues = std::vector<std::map<std::string, double>>;
std::vector<OptimizerSettings> group_settings(const GroupValues& groups);

Model model_from_json(const std::string& manifest, const StateDict& tensors);

// The place of a process whose job a script has started: its number, their count, the port, the
// listening socket or -1, the secret, the backend, the number of restarts, and the last one's
// cause.
using LocalPlace = std::tuple<int, int, int, int, std::string, std::string, int, std::string>;
WorldPlace world_place(const LocalPlace& place);

class ScriptTrainer : public Trainer {
 public:
  using Trainer::Trainer;
  // Trains a converted model on the batches that later calls pass.
  ScriptTrainer(const RunConfig& config, const std::string& manifest, const StateDict& tensors,
                const Tensors& example, TrainerOptions options);

  // Called after each epoch and its evaluation, with the counts so far. It may call the trainer.
  void add_epoch_callback(const std::function<void(int64_t epochs, int64_t steps)>& callback);
  // Whether fit() should wait for on_step; add_callback() turns this on.
  void set_pausing(bool pausing);
  // Whether it will; see add_callback().
  bool pauses();
  // Whether fit() may write checkpoints while it trains on; on_checkpoint then comes some steps
  // later. add_callback() turns this off if the callback has on_checkpoint.
  void set_background_saves(bool allowed);
  // Replaces the StepInput::groups of streams, unless it is empty. Applies as set_learning_rate().
  void set_group_settings(const std::vector<OptimizerSettings>& groups);

  // fit() on streams, until position().epoch is `last_epoch`.
  DoneEvent fit_until(BatchStream& train, BatchStream* test, int64_t last_epoch);
  // step() on the only batch of a stream, which is read as in fit().
  double step_on(BatchStream& stream);
  // step() under rule bsp, with its gradients. The trainer's state does not change.
  TrialStep try_step(const Batch& batch, const std::vector<OptimizerSettings>& groups = {});
  // The forward and backward passes of a step, without its update. Limited as set_update() is.
  StepGradients compute_gradients(const Batch& batch);

  // For a caller that can repeat its steps; call it before each. Takes the checkpoint of
  // max_restarts and the replicas in memory if they are due, or if any process `renews` them, as
  // the first call must. Returns a step before which no recovery will go. Until the next fit(), a
  // loss that the other processes can survive leaves the trainer open, but only for recover().
  int64_t keep_recovery_point(bool renews);
  // In all survivors: plans for them, and goes back to steps_done().
  void recover();
  // The largest value that any process passes. Survivors may have failed in different calls, and
  // can agree through this.
  double all_reduce_max(double value);

  // Copies of some parameters, buffers and optimizer state, by their names in checkpoints.
  StateDict read_state(const std::vector<std::string>& names);
  // Gives a converted model its graphs for evaluation or prediction (docs/model-folder.md).
  void set_graphs(const std::string& manifest, const StateDict& tensors);
  // Later steps run these graphs, on the same weights and plan. Their layers must have the names,
  // parameters and buffers of the model's. Not from a callback of fit(), which has read ahead.
  void set_training_graphs(const std::string& manifest, const StateDict& tensors);

  // Process 0 calls `text` and then `tensors` for every checkpoint, and `text` again after the
  // callbacks of that step.
  void set_user_state(std::function<std::string()> text, std::function<StateDict()> tensors = {});
  // That of the resumed checkpoint: once, and before training.
  UserState take_user_state();
};

}  // namespace millrace
