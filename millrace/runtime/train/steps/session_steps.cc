#include "millrace/runtime/train/steps/session_steps.h"

#include <algorithm>

#include "millrace/model/convert/converted.h"
#include "millrace/runtime/train/state/load_state.h"

namespace millrace {

int64_t SessionSteps::train(StreamFeed& feed, const RunPosition& start, int64_t num_steps,
                            const LrSchedule& lr, const SegmentOptions& options,
                            const Callback& callback, UpdateObserver* observer) {
  session_.set_options(options);
  return session_.train(feed, start, num_steps, lr, callback, observer);
}

LossSums SessionSteps::evaluate(StepSource& microbatches, const Stop& stop_requested) {
  const ConvertedParts* converted = session_.ranks().model().converted.get();
  if (converted != nullptr && converted->evaluation == nullptr) {
    microbatches.next();  // fails its check, unless the stream pauses
    return {};
  }
  return session_.evaluator().evaluate(microbatches, stop_requested);
}

bool SessionSteps::load_state(const StateDict& values) {
  const SessionSetup& setup = session_.ranks().setup();
  return millrace::load_state(session_, *setup.model, setup.train, values);
}

std::vector<std::string> SessionSteps::resume(const ResumePoint& point) {
  const bool fits = load_session(session_, point);
  if (const auto& saved = point.manifest.loss_scale) {
    session_.set_loss_scale(
        {std::clamp(saved->scale, LossScale::kLeast, LossScale::kMost), saved->finite_steps});
  }
  const std::optional<StaleHalos> stale = session_.data_mode().traits().stale_halos;
  std::vector<std::string> notes;
  if (stale && (!fits || point.manifest.replica_tensors.empty())) {
    notes.push_back(stale->note_if_lost);
  } else if (!fits) {
    notes.emplace_back(
        "the checkpoint's per-replica state is of another rule or layout: all replicas start from "
        "the consensus weights");
  }
  return notes;
}

}  // namespace millrace
