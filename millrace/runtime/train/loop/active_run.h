// ActiveRun: a resolved run, its progress, and the backend that executes it. Replanning and
// recovery replace the plan and the backend, so look them up at each use.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/runtime/train/loop/run_control.h"
#include "millrace/runtime/train/loop/run_progress.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/steps/step_backend.h"

namespace millrace {

class ActiveRun {
 public:
  // `processes` is null for one process. It and `control` outlive this.
  ActiveRun(ResolvedRun run, World* processes, const RunControl& control);
  ActiveRun(const ActiveRun&) = delete;
  ActiveRun& operator=(const ActiveRun&) = delete;

  const ResolvedRun& run() const { return run_; }
  const RunConfig& config() const { return run_.config; }
  bool streamed() const { return run_.workload->streamed; }
  RunIdentity& identity() { return run_.identity; }
  RunProgress& progress() { return progress_; }
  const RunPosition& position() const { return progress_.position(); }
  int64_t step() const { return position().step; }

  StepBackend& backend() const { return *backend_; }
  // For what only Millrace's workers can do. Throws RecoverableError if the run has none.
  Session& session() const;
  const BatchSource& source() const { return *source_; }  // unless streamed()
  bool is_computing() const { return session_ != nullptr && session_->is_computing(); }
  World& world() const { return backend_->world(); }
  // The same world, also while there is no session; null for one process.
  World* processes() const { return world_; }
  // Collective.
  bool in_any_process(bool flag) const;

  // Collective, between segments; see Trainer.
  void set_training_graphs(const std::string& manifest, const StateDict& tensors);
  // The run's model, with those graphs.
  const Model& model() const { return variants_.empty() ? run_.model() : *variants_.back().model; }

  // Continues at the same position with the run that `prepare` returns, and its initial state.
  void replace(const std::function<ResolvedRun()>& prepare);
  // These two must be followed by a new session. `run` has the same workload.
  void set_run(ResolvedRun run) { run_ = std::move(run); }
  void set_processes(World* processes) { world_ = processes; }
  // Only one session may listen to the other processes, so the old one must end first.
  void end_session();
  void start_session(SessionSetup setup);
  // Does both. The new session gets `state` and the old one's loss scale.
  void restart_session(const SessionSetup& setup, std::vector<StatePiece> state);

 private:
  struct Variant {
    std::string manifest;
    std::shared_ptr<const Model> model;  // its address must not change while a session uses it
  };

  void start_run();

  ResolvedRun run_;
  World* world_;
  const RunControl& control_;
  RunProgress progress_{run_};
  std::vector<Variant> variants_;  // the most recently used last
  std::unique_ptr<Session> session_;
  std::unique_ptr<BatchSource> source_;  // of the session
  std::unique_ptr<StepBackend> backend_;
};

}  // namespace millrace
