#include "millrace/train/trial_step.h"

#include <map>
#include <mutex>
#include <set>
#include <utility>

#include "millrace/train/between_processes.h"
#include "millrace/train/training_loop.h"

namespace millrace {
namespace {

// The mean gradient of each stage whose first replica is in this process.
class GradientRecorder final : public UpdateObserver {
 public:
  void before_update(int stage, int replica, int64_t /*step*/, const at::Tensor& gradient_sum,
                     double samples, const at::Tensor& /*before*/) override {
    if (replica == 0) {
      const std::lock_guard lock(mutex_);
      gradients_[stage] = gradient_sum.div(samples);
    }
  }
  void after_update(int /*stage*/, int /*replica*/, int64_t /*step*/,
                    const at::Tensor& /*after*/) override {}

  std::vector<NamedTensor> named(Session& session) const {
    std::vector<NamedTensor> all;
    for (const auto& [stage, flat] : gradients_) {
      for (const ParameterSlot& slot : session.held(stage).stage.slots()) {
        if (!slot.is_copy) {
          all.push_back(
              {slot.name, slot.layer, flat.narrow(0, slot.offset, slot.elements).view(slot.shape)});
        }
      }
    }
    return all;
  }

 private:
  std::mutex mutex_;
  std::map<int, at::Tensor> gradients_;
};

}  // namespace

TrialStep TrainingLoop::try_step(const StepInput& input) {
  const std::vector<StatePiece> state = take_state(*session_);
  const ReplicaState replicas = session_->replica_state();
  SessionSetup setup = session_setup(run_, world_);
  setup.plan.rule = "bsp";
  setup.plan.rule_options = Value::map();
  setup.on_demand = false;
  restart_session(setup, state);

  GradientRecorder recorder;
  TrialStep trial{.loss = run_step(input, {}, &recorder),
                  .lr_scale = lr_schedule().at(position_.step) / run_.config.train.lr};
  const std::vector<NamedTensor> gradients = recorder.named(*session_);
  trial.gradients = by_name(world_ == nullptr ? gradients : all_gather(*world_, gradients));
  std::set<std::string> names;
  for (const auto& [name, gradient] : trial.gradients) {
    names.insert(name);
  }
  trial.weights = by_name(session_->state_everywhere(names));
  trial.part_sizes = split_evenly(input.batch.samples(), session_->num_parts());
  std::erase(trial.part_sizes, 0);

  restart_session(session_setup(run_, world_), state);
  session_->load_replicas(replicas);
  return trial;
}

}  // namespace millrace
