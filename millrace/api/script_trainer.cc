#include "millrace/api/script_trainer.h"

#include <optional>
#include <utility>

#include "millrace/api/internal/arguments.h"
#include "millrace/api/internal/given_model.h"
#include "millrace/api/internal/trainer_impl.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/float32_mode.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

using internal::check_epochs;
using internal::check_model_takes;
using internal::check_single_steps;
using internal::cloned;
using internal::training_batch;

TrainerOptions with_short_profile(TrainerOptions options) {
  constexpr double kProfileS = 0.3;
  options.profile_s = kProfileS;
  return options;
}

}  // namespace

std::vector<OptimizerSettings> group_settings(const GroupValues& groups) {
  std::vector<OptimizerSettings> all;
  for (const auto& group : groups) {
    const auto at = [&group](const char* key) {
      return group.contains(key) ? std::optional(group.at(key)) : std::nullopt;
    };
    all.push_back({at("lr"), at("momentum"), at("weight_decay"), at("beta1"), at("beta2"),
                   at("epsilon"), at("alpha")});
  }
  return all;
}

Model model_from_json(const std::string& manifest, const StateDict& tensors) {
  return converted_model(parse_json(manifest, "the converted model"), tensors);
}

WorldPlace world_place(const LocalPlace& place) {
  constexpr double kJoinTimeoutS = 120;  // a new process loads libtorch and the model first
  const auto& [process, num_processes, port, listener_fd, secret, backend, restarts, cause] = place;
  return {.process = process,
          .num_processes = num_processes,
          .local_process = process,
          .engine = backend,
          .store_host = "127.0.0.1",
          .store_port = port,
          .job_id = "python",
          .started_by = "python",
          .attempt = {.launch_id = "", .restarts = restarts, .cause = cause},
          .secret = secret,
          .join_timeout_s = kJoinTimeoutS,
          .listener_fd = listener_fd};
}

ScriptTrainer::ScriptTrainer(const RunConfig& config, const std::string& manifest,
                             const StateDict& tensors, const Tensors& example,
                             TrainerOptions options)
    : Trainer(config, model_from_json(manifest, tensors), batch_of(example),
              with_short_profile(std::move(options))) {}

void ScriptTrainer::add_epoch_callback(const std::function<void(int64_t, int64_t)>& callback) {
  const auto lock = impl_->lock_outside_callbacks("add_epoch_callback");
  impl_->control().on_epoch.append(
      [callback, &events = impl_->events()](int64_t epochs, int64_t steps) {
        events.call([&] { callback(epochs, steps); });
      });
}

void ScriptTrainer::set_pausing(bool pausing) {
  const auto lock = impl_->lock();
  impl_->control().pauses = pausing;
}

bool ScriptTrainer::pauses() {
  return impl_->guarded([this] { return impl_->loop().runner().pauses(); });
}

void ScriptTrainer::set_background_saves(bool allowed) {
  const auto lock = impl_->lock();
  impl_->control().saves_in_background = allowed;
}

void ScriptTrainer::set_group_settings(const std::vector<OptimizerSettings>& groups) {
  const auto lock = impl_->lock();
  steps_done();
  impl_->check_allowed("set_group_settings");
  impl_->loop().runner().check_settings(groups);
  impl_->control().overrides.groups = groups;
}

DoneEvent ScriptTrainer::fit_until(BatchStream& train, BatchStream* test, int64_t last_epoch) {
  const auto lock = impl_->lock_outside_callbacks("fit");
  check_epochs(impl_->streamed(), last_epoch);
  const EpochStreams streams{train, test, last_epoch, true};
  return impl_->guarded([&] { return impl_->fit(&streams); });
}

double ScriptTrainer::step_on(BatchStream& stream) {
  const auto lock = impl_->lock_outside_callbacks("step");
  check_single_steps(plan().schedule);
  check_model_takes(impl_->trained_model(), "a stream");
  return impl_->guarded([&] { return impl_->single_steps().step_on(stream); });
}

TrialStep ScriptTrainer::try_step(const Batch& batch,
                                  const std::vector<OptimizerSettings>& groups) {
  const auto lock = impl_->lock_outside_callbacks("try_step");
  plan();
  const ExactFloat32 exact;
  const StepInput input{training_batch(batch, impl_->trained_model()), groups};
  return impl_->guarded([&] { return impl_->loop().runner().try_step(input); });
}

StepGradients ScriptTrainer::compute_gradients(const Batch& batch) {
  const auto lock = impl_->lock();
  plan();
  const Batch checked = training_batch(batch, impl_->trained_model());
  auto [loss, gradients] =
      impl_->collective({"compute_gradients", {}, internal::numbered(tensors_of(checked))},
                        [&] { return impl_->loop().runner().compute_gradients(checked); });
  return {loss, std::move(gradients)};
}

int64_t ScriptTrainer::keep_recovery_point(bool renews) {
  const auto lock = impl_->lock_outside_callbacks("keep_recovery_point");
  return impl_->guarded([&] { return impl_->keep_recovery_point(renews); });
}

void ScriptTrainer::recover() { impl_->recover(); }

double ScriptTrainer::all_reduce_max(double value) {
  const auto lock = impl_->lock_outside_callbacks("all_reduce_max");
  return impl_->guarded([&] {
    return millrace::all_reduce_max(impl_->loop().active().processes(), value, kPatienceS);
  });
}

StateDict ScriptTrainer::read_state(const std::vector<std::string>& names) {
  return impl_->collective({"read_state"}, [&] { return cloned(impl_->read_state(names)); });
}

void ScriptTrainer::set_graphs(const std::string& manifest, const StateDict& tensors) {
  const auto lock = impl_->lock();
  impl_->check_allowed("set_graphs");
  impl_->set_graphs(manifest, tensors);
  if (impl_->forwards_calls()) {
    ForwardedCall call{"set_graphs", {manifest}, tensors};
    std::erase_if(call.tensors, [this](const auto& entry) {
      return impl_->converted().tensors.contains(entry.first);
    });
    impl_->collective(call, [] {});
  }
}

void ScriptTrainer::set_training_graphs(const std::string& manifest, const StateDict& tensors) {
  ForwardedCall call{"set_training_graphs", {manifest}, tensors};
  std::erase_if(call.tensors, [&own = impl_->converted().tensors](const auto& entry) {
    return own.contains(entry.first);
  });
  impl_->collective(call,
                    [&] { impl_->loop().active().set_training_graphs(manifest, call.tensors); });
}

void ScriptTrainer::set_user_state(std::function<std::string()> text,
                                   std::function<StateDict()> tensors) {
  const auto lock = impl_->lock_outside_callbacks("set_user_state");
  impl_->control().user_text = std::move(text);
  impl_->control().user_tensors = std::move(tensors);
}

UserState ScriptTrainer::take_user_state() {
  auto [text, tensors] =
      impl_->guarded([this] { return impl_->loop().caller_state().take_user_state(); });
  return {std::move(text), std::move(tensors)};
}

}  // namespace millrace
