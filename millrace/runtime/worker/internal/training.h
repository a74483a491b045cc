// The ActionHandler for training: dispatches each action to its stage's executor or update
// strategy, and records the trace events. See Worker.
#pragma once

#include <memory>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/model/weight_casts.h"
#include "millrace/runtime/worker/internal/segment_context.h"
#include "millrace/runtime/worker/internal/stage_executor.h"
#include "millrace/runtime/worker/update/nonfinite.h"
#include "millrace/runtime/worker/update/update_strategy.h"
#include "millrace/runtime/worker/worker.h"

namespace millrace {

class Worker::Training final : public ActionHandler {
 public:
  Training(Worker& worker, const TrainSegment& segment);

  // Called before the segment's first action and after its last.
  void begin();
  void finish();
  bool rejected_step() const { return context_.rejected(); }  // the last one

  bool enter_step(int64_t step) override {
    return context_.enter_step(stages_.front()->held.replica, step);
  }
  void forward(const Action& action) override;
  void backward(const Action& action) override;
  void input_gradient(const Action& action) override { backward(action); }
  void weight_gradient(const Action& action) override;
  void send(const Action& action) override {
    notify(action);
    stage_of(action).executor.send(action);
  }
  void receive(const Action& action) override {
    notify(action);
    stage_of(action).executor.passes().receive(action);
  }
  void post(const Action* sent, const ActionList& receives) override;
  void send_halo(const Action& action) override;
  void receive_halo(const Action& action) override;
  void reduce(const Action& action) override;
  void norm(const Action& action) override;
  void step(const Action& action) override;
  void gather(const Action& action) override;
  void free(const Action& action) override;

 private:
  struct LocalStage {
    HeldStage& held;
    std::unique_ptr<internal::UpdateStrategy> update;
    internal::StageExecutor executor;
    WeightCasts casts;
    internal::BufferBackup backup{};
  };

  LocalStage& stage_of(const Action& action) {
    return *by_index_[static_cast<std::size_t>(action.stage)];
  }
  void notify(const Action& action) const {
    if (worker_.setup_.before_action) {
      worker_.setup_.before_action(action);
    }
  }
  // Returns the action's start time.
  double start(const Action& action) {
    context_.begin_action(action);
    notify(action);
    return monotonic_s();
  }
  void check_gradients(const Action& action);
  double squared_gradient_norm();
  Transfer sum_tied_gradients(const Action& action);
  Transfer vote(const Action& action);
  double sum_over_ranks(double term, int64_t step, Transfer& transfer);
  bool reports_norm() const;
  void finish_pass(const Action& action, int64_t samples, double start_s);
  void record(const Action& action, double start_s, const Transfer& transfer = {});
  void record_async_reductions(Action action);
  void measure_stash();

  Worker& worker_;
  internal::SegmentContext context_;
  std::vector<std::unique_ptr<LocalStage>> stages_;  // ascending
  std::vector<LocalStage*> by_index_;                // null for stages of other ranks
  const bool has_norm_ = needs_gradient_norm(worker_.setup_.train);  // a NORM precedes the STEPs
  int64_t ties_summed_for_ = kNone;                                  // a step
  int64_t voted_on_ = kNone;                                         // a step
};

}  // namespace millrace
