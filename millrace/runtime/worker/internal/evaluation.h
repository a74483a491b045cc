// The handler of evaluation: forwards alone, on the newest weights. See Worker.
#pragma once

#include <map>
#include <memory>
#include <set>
#include <utility>
#include <vector>

#include "millrace/runtime/stage/stage_passes.h"
#include "millrace/runtime/worker/worker.h"

namespace millrace {

class Worker::Evaluation final : public ActionHandler, public RankMicrobatches {
 public:
  Evaluation(Worker& worker, const LoweredSchedule& lowered, const Feed& feed, const Model& model,
             std::vector<Tensors>* outputs, FailureLog* failures);

  // After the last action. Returns the sums over this rank's microbatches.
  LossSums finish();

  bool enter_step(int64_t /*step*/) override { return true; }
  void forward(const Action& action) override;
  void send(const Action& action) override { lane(action).passes.send(action); }
  void receive(const Action& action) override { lane(action).passes.receive(action); }
  void send_halo(const Action& action) override;
  void receive_halo(const Action& action) override;

  void backward(const Action& action) override { refuse(action); }
  void input_gradient(const Action& action) override { refuse(action); }
  void weight_gradient(const Action& action) override { refuse(action); }
  void reduce(const Action& action) override { refuse(action); }
  void norm(const Action& action) override { refuse(action); }
  void step(const Action& action) override { refuse(action); }
  void gather(const Action& action) override { refuse(action); }
  void free(const Action& action) override { refuse(action); }

  bool runs(int stage, int64_t microbatch) const override {
    return runs_.contains({stage, microbatch});
  }
  int64_t samples(int /*stage*/, int64_t microbatch) const override {
    return feed_.part_samples(microbatch);
  }
  void log_failure(int64_t microbatch) override;
  void abandon(int64_t /*microbatch*/) override { failed_ = true; }
  bool is_abandoned(int64_t /*microbatch*/) const override { return failed_; }

 private:
  struct Lane {
    Lane(Evaluation& rank, const LoweredSchedule& lowered, HeldStage& own, const Model& model);

    HeldStage* held;
    Stage stage;  // the held one's layers of the model that is evaluated
    StageBorders borders;
    StagePasses passes;
    std::unique_ptr<Halo> halo;        // of a halo stage
    internal::Slot* latest = nullptr;  // of the forward that ran last
    int64_t passes_left = 0;           // of as many as the stage's busiest replica runs
  };
  [[noreturn]] static void refuse(const Action& action);
  Lane& lane(const Action& action);
  Batch load(Lane& own, int64_t microbatch, LayerContext& context);
  void finish_stages_before(int stage);

  Worker& worker_;
  const Feed& feed_;
  std::vector<Tensors>* model_outputs_;     // by microbatch; null unless predicting
  std::map<int, Lane> lanes_;               // by stage
  std::set<std::pair<int, int64_t>> runs_;  // stages and microbatches of this rank
  Action forward_{};                        // the latest
  LossSums sums_;
  FailureLog* failures_;
  bool failed_ = false;  // here or in an earlier stage: nothing more is computed
};

}  // namespace millrace
