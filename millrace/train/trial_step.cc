#include "millrace/train/trial_step.h"

#include <map>
#include <mutex>
#include <set>
#include <utility>

#include "millrace/model/whole_parameter.h"
#include "millrace/runtime/feed.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/loop/training_loop.h"

namespace millrace {
namespace {

// The mean gradients of the first replica's tensor shards that are in this process.
class GradientRecorder final : public UpdateObserver {
 public:
  explicit GradientRecorder(int parts) : parts_(parts) {}

  void before_update(int stage, int replica, int64_t /*step*/, const at::Tensor& gradient_sum,
                     double samples, const at::Tensor& /*before*/) override {
    if (replica < parts_) {
      const std::lock_guard lock(mutex_);
      gradients_[{stage, replica}] = gradient_sum.div(samples);
    }
  }
  void after_update(int /*stage*/, int /*replica*/, int64_t /*step*/,
                    const at::Tensor& /*after*/) override {}

  // Collective: of all processes, with the shards joined.
  StateDict whole(Session& session, const Model& model) const {
    std::vector<StatePiece> pieces;
    for (const auto& [place, flat] : gradients_) {
      const auto [stage, part] = place;
      for (const ParameterSlot& slot : session.held(stage, 0, part).stage.slots()) {
        if (!slot.is_copy && (part == 0 || slot.is_shard())) {
          pieces.push_back(
              {{slot.name, slot.layer, dtype_name(model.dtype()), whole_shape(model, slot)},
               stage,
               slot.in_whole,
               [values = flat.narrow(0, slot.offset, slot.elements)] { return values; }});
        }
      }
    }
    StateDict all;
    StateTransfer(session.world(), std::move(pieces))
        .run([](const std::string& /*name*/) { return true; },
             [&all](const TensorEntry& entry, const at::Tensor& tensor) {
               all[entry.name] = tensor;
             });
    return all;
  }

 private:
  int parts_;
  std::mutex mutex_;
  std::map<std::pair<int, int>, at::Tensor> gradients_;  // by stage and part
};

}  // namespace

TrialStep TrainingLoop::try_step(const StepInput& input) {
  const std::vector<StatePiece> state = take_state(*session_);
  const ReplicaState replicas = session_->replica_state();
  SessionSetup setup = session_setup(run_, world_);
  setup.plan.rule = "bsp";
  setup.plan.rule_options = Value::map();
  setup.on_demand = false;
  setup.balances_samples = false;
  setup.link_codecs.clear();
  setup.train.precision = Precision::kFull;
  restart_session(setup, state);

  GradientRecorder recorder(run_.plan.split_parts);
  const auto restore = [&] {
    restart_session(session_setup(run_, world_), state);
    session_->load_replicas(replicas);
  };
  TrialStep trial;
  try {
    trial.loss = run_step(input, false, &recorder).loss;
  } catch (const RecoverableError&) {
    restore();
    throw;
  }
  trial.lr_scale = lr_schedule().at(position_.step) / run_.config.train.lr;
  trial.gradients = recorder.whole(*session_, run_.model());
  std::set<std::string> names;
  for (const auto& [name, gradient] : trial.gradients) {
    names.insert(name);
  }
  trial.weights = by_name(session_->state_everywhere(names));
  trial.part_sizes = microbatch_sizes(model(), input.batch.samples(), session_->num_parts());
  std::erase(trial.part_sizes, 0);

  restore();
  return trial;
}

}  // namespace millrace
