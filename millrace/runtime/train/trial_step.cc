#include "millrace/runtime/train/trial_step.h"

#include <map>
#include <mutex>
#include <set>
#include <utility>

#include "millrace/model/whole_parameter.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/loop/step_runner.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {
namespace {

// The mean gradients of the first replica's tensor shards that are in this process.
class GradientRecorder final : public UpdateObserver {
 public:
  explicit GradientRecorder(Plan plan) : plan_(std::move(plan)) {}

  void before_update(int stage, int replica, int64_t /*step*/, const at::Tensor& gradient_sum,
                     double samples, const at::Tensor& /*before*/) override {
    if (replica < plan_.parts_of(stage)) {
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
      for (const ParameterSlot& slot : session.ranks().held(stage, 0, part).stage.slots()) {
        if (slot.is_original()) {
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
  Plan plan_;
  std::mutex mutex_;
  std::map<std::pair<int, int>, at::Tensor> gradients_;  // by stage and part
};

}  // namespace

TrialStep StepRunner::try_step(const StepInput& input) {
  const std::vector<StatePiece> state = take_state(active_.session());
  const ReplicaState replicas = active_.session().replicas().save();
  SessionSetup setup = session_setup(active_.run(), active_.processes());
  setup.plan.rule = "bsp";
  setup.plan.rule_options = Value::map();
  setup.on_demand = false;
  setup.balances_samples = false;
  setup.train.precision = Precision::kFull;

  GradientRecorder recorder(active_.run().plan);
  const auto restore = [&] {
    active_.restart_session(session_setup(active_.run(), active_.processes()), state);
    active_.session().replicas().load(replicas);
  };
  TrialStep trial;
  try {
    if (!setup.link_codecs.empty()) {
      active_.restart_session(setup, state);
      trial.loss_with_codec = run_step(input, false, nullptr).loss;
      setup.link_codecs.clear();
    }
    active_.restart_session(setup, state);
    trial.loss = run_step(input, false, &recorder).loss;
  } catch (const RecoverableError&) {
    restore();
    throw;
  }
  trial.lr_scale = active_.progress().lr_schedule().at(active_.step()) / active_.config().train.lr;
  trial.gradients = recorder.whole(active_.session(), active_.run().model());
  std::set<std::string> names;
  for (const auto& [name, gradient] : trial.gradients) {
    names.insert(name);
  }
  trial.weights = by_name(active_.session().state().gather_everywhere(names));
  trial.part_sizes =
      microbatch_sizes(active_.model(), input.batch.samples(), active_.session().num_parts());
  std::erase(trial.part_sizes, 0);

  restore();
  return trial;
}

}  // namespace millrace
