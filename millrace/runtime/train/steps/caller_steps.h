// CallerSteps: the StepBackend of an ExternalModel, in a single process. The caller keeps the
// batches too, so those of a stream only count steps, and may be empty.
#pragma once

#include "millrace/comm/inproc/inproc.h"
#include "millrace/runtime/train/external_model.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/steps/step_backend.h"

namespace millrace {

class CallerSteps final : public StepBackend {
 public:
  // The arguments outlive this.
  CallerSteps(const ExternalModel& model, const ResolvedRun& run) : model_(model), run_(run) {}

  World& world() const override { return world_; }
  bool recovers() const override { return true; }
  bool pauses(bool /*requested*/) const override { return true; }
  // Makes one step.
  int64_t train(StreamFeed& feed, const RunPosition& start, int64_t num_steps, const LrSchedule& lr,
                const SegmentOptions& options, const Callback& callback,
                UpdateObserver* observer) override;
  // Only counts samples. The caller's results come from PausingStream::own_sums().
  LossSums evaluate(StepSource& microbatches, const Stop& stop_requested) override;
  std::vector<Tensors> predict(BatchStream& /*inputs*/, const Stop& /*stop_requested*/) override {
    throw RecoverableError(Error(ErrorCode::kUnsupported, "an external model predicts by itself"));
  }
  std::vector<StatePiece> read_state(bool divides) const override;
  bool load_state(const StateDict& /*values*/) override { return true; }  // the caller has done so

 private:
  const ExternalModel& model_;
  const ResolvedRun& run_;
  mutable InprocWorld world_{1, run_.config.parallel.timeout_s};
};

}  // namespace millrace
