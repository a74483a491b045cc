// Trainer: Millrace's C++ interface. It profiles a model, plans its layout, and trains it.
//
//   millrace::Trainer trainer(millrace::load_config("run.toml"), std::move(model),
//   std::move(data)); trainer.add_callback(millrace::print_progress()); trainer.fit();
//
// Use one from one thread. Under torchrun, mpirun, Slurm or launch_processes() (api/launch.h) it
// joins the other processes, which must make the same calls with the same arguments. Failures throw
// millrace::Error. After a failure other than a rejected argument the trainer is closed.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/core/events.h"
#include "millrace/core/run_config.h"
#include "millrace/core/trace.h"
#include "millrace/core/world_place.h"
#include "millrace/data/dataset.h"
#include "millrace/data/stream.h"
#include "millrace/launch/stop_signal.h"
#include "millrace/model/model.h"
#include "millrace/report/progress.h"
#include "millrace/train/trial_step.h"

namespace millrace {

// Reads and checks a run.toml, with overrides such as "train.lr=0.1". [model] and [data] may be
// left out if the Trainer is given them. Prefer overrides to editing the result: it already holds
// the optimizer's defaults and records which keys were left to the planner.
RunConfig load_config(const std::string& file, const std::vector<std::string>& overrides = {});

// The training and test sets that [data] names.
DataSplits load_dataset(const RunConfig& config);

struct TrainerOptions {
  // Where fit() writes. Default: the folder that is resumed, else runs/NAME, runs/NAME-2, ...
  std::string run_dir{};
  // A run folder or a checkpoint to continue from. "auto": the latest checkpoint in `run_dir`, if
  // there is one.
  std::string resume{};
  std::string backend{};  // between processes; default: the launcher's
  bool fresh = false;     // profile again even if a profile is cached
  // Makes glibc keep freed memory, for the whole process. Otherwise every step pays page faults for
  // its activations.
  bool keep_freed_memory = true;
  double profile_s = 1.5;  // spent on each profile, at least
  // This process's place among several, for a program that starts them itself. Default: what the
  // launcher's environment variables say.
  std::optional<WorldPlace> place{};
  // The optimizer's initial state, named as in optimizer_state().
  StateDict optimizer_state{};
  // A file from `millrace profile`, used in place of profiling. Only process 0 reads it.
  std::string profile{};
};

class Trainer {
 public:
  // Trains the model and data that `config` names: builtin ones, or from add_model and add_dataset.
  explicit Trainer(const RunConfig& config, TrainerOptions options = {});
  // Trains these. The training set is also what is profiled; the test set may be null.
  Trainer(const RunConfig& config, Model model, DataSplits data, TrainerOptions options = {});
  // Trains on the batches and streams that later calls pass. `example` is what is profiled.
  Trainer(const RunConfig& config, Model model, const Batch& example, TrainerOptions options = {});
  ~Trainer();  // calls close() and ignores its errors
  Trainer(Trainer&&) noexcept;
  Trainer& operator=(Trainer&&) noexcept;

  void add_callback(const Callback& callback);

  // Profiles and plans, once. The functions below do that first if it has not been done.
  Plan plan();
  // The simulated steps of that plan.
  Trace prediction();
  int64_t steps_done();  // including those before a resume

  // Trains to the last step of [train], evaluates, and writes the run folder. The result is
  // complete in process 0 only.
  DoneEvent fit();
  // The same for `epochs` more epochs, on a trainer that was given an example; after a resume, up
  // to that many. `test` may be null. Of several processes only process 0 reads its streams.
  DoneEvent fit(BatchStream& train, BatchStream* test, int64_t epochs);

  // One optimizer step on a global batch of any size; returns its mean loss. Needs a schedule with
  // a flush. To an exchange rule each call is a whole epoch.
  // `groups`: see StepInput.
  double step(const Batch& batch, const std::vector<OptimizerSettings>& groups = {});
  // The same step under rule bsp, with its gradients. The trainer's state does not change.
  TrialStep try_step(const Batch& batch, const std::vector<OptimizerSettings>& groups = {});

  // Loss and accuracy, counting every sample once. Throws kInterrupted after a stop request.
  EvalEvent evaluate();  // on the test set
  EvalEvent evaluate(const Dataset& dataset);
  EvalEvent evaluate(BatchStream& stream);

  // The model's output in evaluation mode. Dimension 0 is the batch. The input of a graph model is
  // a list of node numbers.
  at::Tensor predict(const at::Tensor& inputs);
  // The same for a model with several inputs or outputs.
  Tensors predict_all(const Tensors& inputs);

  // A copy of the weights; where replicas differ, their consensus.
  StateDict state_dict();
  // A copy of the optimizer's state, such as "fc1.weight/m".
  StateDict optimizer_state();

  // Writes a checkpoint below `run_dir`, from which TrainerOptions::resume continues. Empty: the
  // trainer's own run folder.
  void save_checkpoint(const std::string& run_dir = "");

  // Process 0 writes the tensors of state_dict() as safetensors, a few at a time. If `path` is a
  // folder or ends in '/', or `max_shard_bytes` is above 0, it writes shards (default: 5 GB) and an
  // index, as Transformers does. A failure to write leaves the trainer open.
  void export_weights(const std::string& path, int64_t max_shard_bytes = 0);

  // Frees the weights and waits until the other processes close too.
  void close();
  // Closes without waiting. The other processes fail with this error.
  void abort(const Error& error);

  bool is_closed() const;

  // True after a failure that Millrace's launcher will print, so that this process need not.
  bool launcher_has_error() const;

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

struct CheckpointEvaluation {
  std::string checkpoint;
  EvalEvent result;
  std::vector<std::string> notes{};  // how the data differs from that of the run
};

// Evaluates a checkpoint, or a run folder's latest one, on that run's test set.
CheckpointEvaluation evaluate_checkpoint(const std::string& path);

}  // namespace millrace
