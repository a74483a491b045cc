// SessionSteps: the StepBackend of a model that runs on Millrace's workers.
#pragma once

#include "millrace/runtime/train/steps/step_backend.h"

namespace millrace {

class SessionSteps final : public StepBackend {
 public:
  // The session outlives this.
  explicit SessionSteps(Session& session) : session_(session) {}

  World& world() const override { return session_.world(); }
  bool recovers() const override { return session_.recovers(); }
  bool pauses(bool requested) const override { return requested && session_.can_pause(); }
  int64_t train(StreamFeed& feed, const RunPosition& start, int64_t num_steps, const LrSchedule& lr,
                const SegmentOptions& options, const Callback& callback,
                UpdateObserver* observer) override;
  LossSums evaluate(StepSource& microbatches, const Stop& stop_requested) override;
  std::vector<Tensors> predict(BatchStream& inputs, const Stop& stop_requested) override {
    return session_.data_mode().predict(inputs, stop_requested);
  }
  std::vector<StatePiece> read_state(bool divides) const override {
    return session_.state().pieces(divides);
  }
  bool load_state(const StateDict& values) override;
  std::vector<std::string> resume(const ResumePoint& point) override;
  ReplicaState replica_state() const override { return session_.replicas().save(); }
  void end_paused_segment() override { session_.end_paused_segment(); }
  std::optional<Error> take_failure() override { return session_.take_failure(); }
  Trace trace() const override { return session_.tracer().trace(); }
  std::optional<Trace> recent_steps(bool of_all_processes) const override {
    const Tracer& tracer = session_.tracer();
    return of_all_processes ? tracer.all_recent_steps() : tracer.recent_steps();
  }
  std::vector<std::string> notes() const override { return session_.data_mode().notes(); }

 private:
  Session& session_;
};

}  // namespace millrace
