// Trainer: Millrace's C++ interface. It profiles a model, plans its layout, and trains it.
//
//   millrace::Trainer trainer(millrace::load_config("run.toml"), std::move(model),
//   std::move(data)); trainer.add_observer(millrace::print_progress()); trainer.fit();
//
// Use one from one thread at a time. Under torchrun, mpirun, Slurm or launch_processes()
// (api/launch.h) it joins the other processes, which must make the same calls with the same
// arguments. Failures throw millrace::Error. A failed step, evaluation, prediction, save or
// callback keeps the last good state and leaves the trainer open; see docs/library.md.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/launch/stop_signal.h"
#include "millrace/core/events.h"
#include "millrace/core/report/progress.h"
#include "millrace/core/run_config.h"
#include "millrace/core/trace.h"
#include "millrace/core/world_place.h"
#include "millrace/data/dataset.h"
#include "millrace/data/stream.h"
#include "millrace/model/model.h"
#include "millrace/runtime/train/external_model.h"

namespace millrace {

// Reads and checks a run.toml, with overrides such as "train.lr=0.1". [model] and [data] may be
// left out if the Trainer is given them. Prefer overrides to editing the result: it already holds
// the optimizer's defaults and records which keys were left to the planner.
RunConfig load_config(const std::string& file, const std::vector<std::string>& overrides = {});

// The training and test sets that [data] names.
DataSplits load_dataset(const RunConfig& config);

class LaunchedWorld;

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
  // False: any failure closes the trainer, and stages need not agree before each update.
  bool recover_from_errors = true;
  // For the Python package, whose processes meet before they have a model. It replaces `place`.
  std::shared_ptr<LaunchedWorld> launched_world{};
  // For a caller without the command line's flags and keys: puts the notes that the run folder and
  // its report keep into that caller's terms.
  std::function<std::string(const std::string&)> reword{};
};

struct TrainerPosition {
  int64_t step = 0;   // updates done
  int64_t epoch = 0;  // epochs finished
  int64_t step_in_epoch = 0;
};

struct StepGradients {
  double loss = 0;
  // By parameter, in process 0: of the mean loss, reduced and clipped. They may share memory with
  // the workers, which the next passes overwrite.
  StateDict gradients{};
};

class Trainer {
 public:
  // Trains the model and data that `config` names: builtin ones, or from add_model and add_dataset.
  explicit Trainer(const RunConfig& config, TrainerOptions options = {});
  // Trains these. The training set is also what is profiled; the test set may be null.
  Trainer(const RunConfig& config, Model model, DataSplits data, TrainerOptions options = {});
  // Trains on the batches and streams that later calls pass. `example` is what is profiled.
  Trainer(const RunConfig& config, Model model, const Batch& example, TrainerOptions options = {});
  // The caller makes the steps, in a single process. Nothing is profiled or planned, and batches
  // may be empty. load_state() only marks the caller's state as changed. The caller evaluates,
  // predicts and exports by itself.
  Trainer(const RunConfig& config, ExternalModel model, TrainerOptions options);
  ~Trainer();  // calls close() and ignores its errors
  Trainer(Trainer&&) noexcept;
  Trainer& operator=(Trainer&&) noexcept;

  // on_start, on_step, on_eval, on_checkpoint and on_done may call the trainer, except to train or
  // close it. Process 0 makes such a call alone. The workers wait while on_step runs. They cannot
  // without a flush, or with a parameter server, an asynchronous rule or dynamic load balancing.
  // on_step then lags, and can neither read nor change the training state. An exception from a
  // callback stops the run as Ctrl-C does, and is then rethrown.
  void add_callback(const Callback& callback);
  // The same, but it does not make the workers wait. For progress output and signals.
  void add_observer(const Callback& callback);
  // Early stopping, from a callback or any thread: the running fit() saves and returns normally.
  void request_stop();

  // Replaces [train] lr from the next step on, and after a resume. lr_schedule still scales it.
  void set_learning_rate(double lr);

  // Replaces the optimizer; an empty function restores it. Process 0 calls `update` in each step,
  // and passes its result to load_state(). It may call the trainer. Throws kUnsupported if the
  // schedule, the rule or ZeRO must own the update.
  void set_update(const std::function<StateDict(const StepGradients&)>& update);

  // Profiles and plans, once. The functions below do that first if it has not been done.
  Plan plan();
  // The simulated steps of that plan.
  Trace prediction();
  int64_t steps_done();  // including those before a resume
  TrainerPosition position();

  // Trains to the last step of [train], evaluates, and writes the run folder. The result is
  // complete in process 0 only.
  DoneEvent fit();
  // The same for `epochs` more epochs, on a trainer that was given an example. The calls of a
  // resumed run count from epoch 0 too, and skip what is done. Repeating a stopped call finishes
  // it. `test` may be null. Of several processes only process 0 reads its streams, and sends each
  // other one the rows that its ranks run.
  DoneEvent fit(BatchStream& train, BatchStream* test, int64_t epochs);

  // One optimizer step on a global batch of any size; returns its mean loss. Needs a schedule with
  // a flush. To an exchange rule each call is a whole epoch.
  // `groups`: see StepInput.
  double step(const Batch& batch, const std::vector<OptimizerSettings>& groups = {});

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
  // Overwrites parameters, buffers or optimizer state with process 0's values. New parameters
  // restart an exchange rule.
  void load_state(const StateDict& values);
  // The same tensors on the workers' own memory, to read and write between calls and in callbacks.
  // Only in one process, on the CPU, with a flush and rule bsp, and without ZeRO. Tensor-parallel
  // shards and the buffers of replicas are left out. Call it again after replace_model().
  StateDict aliases();

  // Plans again, and continues at the same position with this model and its initial weights. For a
  // trainer that was given an example. The number of workers stays.
  void replace_model(const RunConfig& config, Model model, const Batch& example,
                     const StateDict& optimizer_state = {});
  // Continues at the same position, with steps that the caller makes, also in place of
  // set_update()'s. Process 0 calls this, and the others call close().
  void replace_model(const RunConfig& config, ExternalModel model);

  // Writes a checkpoint below `run_dir`, from which TrainerOptions::resume continues. Empty: the
  // trainer's own run folder.
  void save_checkpoint(const std::string& run_dir = "");

  // Process 0 writes the tensors of state_dict() as safetensors, a few at a time. If `path` is a
  // folder or ends in '/', or `max_shard_bytes` is above 0, it writes shards (default: 5 GB) and an
  // index, as Transformers does. It refuses to replace a file that the run reads, or one of
  // `sources`: the files, indexes and folders from which the caller took the model's weights. A
  // refusal or a failure to write leaves the trainer open.
  void export_weights(const std::string& path, int64_t max_shard_bytes = 0);
  void export_weights(const std::string& path, int64_t max_shard_bytes,
                      const std::vector<std::string>& sources);

  // Frees the weights and waits until the other processes close too.
  void close();
  // Closes without waiting. The other processes fail with this error.
  void abort(const Error& error);

  bool is_closed() const;

  // True after a failure that Millrace's launcher will print, so that this process need not.
  bool launcher_has_error() const;

 protected:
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
