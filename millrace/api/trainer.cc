#include "millrace/api/trainer.h"

#include <fmt/format.h>

#include <cmath>
#include <utility>

#include "millrace/api/internal/arguments.h"
#include "millrace/api/internal/given_model.h"
#include "millrace/api/internal/trainer_impl.h"
#include "millrace/api/process_setup.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

using internal::check_epochs;
using internal::check_model_takes;
using internal::check_single_steps;
using internal::cloned;
using internal::config_of_given;
using internal::streamed_workload;
using internal::training_batch;

RunConfig config_of_registered(const RunConfig& config) {
  update_catalog();
  return checked_config(config, WorkloadSource::kConfig);
}

EvalEvent unless_interrupted(const std::optional<EvalEvent>& event) {
  if (!event) {
    throw Error(ErrorCode::kInterrupted, "the evaluation was interrupted");
  }
  return *event;
}

// The model has only a name. Also makes `config` that of this model.
std::shared_ptr<Workload> external_workload(RunConfig& config, const ExternalModel& external) {
  if (!external.step || !external.state) {
    throw Error(ErrorCode::kInvalidArgument, "an ExternalModel needs both `step` and `state`");
  }
  auto workload = std::make_shared<Workload>();
  workload->model.name = external.name;
  workload->streamed = true;
  config = config_of_given(config, workload->model);
  return workload;
}

}  // namespace

RunConfig load_config(const std::string& file, const std::vector<std::string>& overrides) {
  update_catalog();
  return read_run_config(file, overrides, WorkloadSource::kCaller);
}

DataSplits load_dataset(const RunConfig& config) { return make_data(config); }

Trainer::Trainer(const RunConfig& config, TrainerOptions options)
    : impl_(std::make_unique<Impl>(config_of_registered(config), nullptr, std::move(options))) {}

Trainer::Trainer(const RunConfig& config, Model model, DataSplits data, TrainerOptions options) {
  internal::check_dataset(data.train.get(), model, "the training set");
  if (data.test != nullptr) {
    internal::check_dataset(data.test.get(), model, "the test set");
  }
  RunConfig own = config_of_given(config, model);
  set_up_model(model, own);
  impl_ = std::make_unique<Impl>(
      std::move(own), std::make_shared<Workload>(Workload{std::move(data), std::move(model)}),
      std::move(options));
}

Trainer::Trainer(const RunConfig& config, Model model, const Batch& example,
                 TrainerOptions options) {
  RunConfig own = config;
  std::shared_ptr<Workload> workload = streamed_workload(own, std::move(model), example);
  impl_ = std::make_unique<Impl>(std::move(own), std::move(workload), std::move(options));
}

Trainer::Trainer(const RunConfig& config, ExternalModel model, TrainerOptions options) {
  RunConfig own = config;
  std::shared_ptr<Workload> workload = external_workload(own, model);
  impl_ = std::make_unique<Impl>(std::move(own), std::move(workload), std::move(options));
  impl_->control().external = std::move(model);
}

Trainer::~Trainer() = default;
Trainer::Trainer(Trainer&&) noexcept = default;
Trainer& Trainer::operator=(Trainer&&) noexcept = default;

void Trainer::add_callback(const Callback& callback) {
  add_observer(callback);
  const auto lock = impl_->lock();
  impl_->control().pauses = true;
  if (!callback.on_checkpoint.empty()) {
    impl_->control().saves_in_background = false;
  }
}

void Trainer::add_observer(const Callback& callback) {
  const auto lock = impl_->lock();
  impl_->events().add(impl_->leads() ? callback
                                     : Callback{.on_stall = callback.on_stall,
                                                .on_heartbeat = callback.on_heartbeat,
                                                .stop_requested = callback.stop_requested});
}

void Trainer::request_stop() { impl_->control().stops_early = true; }

void Trainer::set_learning_rate(double lr) {
  if (!std::isfinite(lr) || lr < 0) {
    throw Error(ErrorCode::kInvalidArgument, fmt::format("expected 0 or more, found {}", lr))
        .at_key("train.lr");
  }
  const auto lock = impl_->lock();
  steps_done();  // a resume comes first
  impl_->check_allowed("set_learning_rate");
  impl_->control().overrides.lr = lr;
}

void Trainer::set_update(const std::function<StateDict(const StepGradients&)>& update) {
  impl_->collective({"set_update", {update ? "custom" : ""}}, [&] { impl_->set_update(update); });
}

Plan Trainer::plan() {
  return impl_->guarded([this] { return impl_->run().plan; });
}

Trace Trainer::prediction() {
  return impl_->guarded([this] { return impl_->run().predicted.trace; });
}

int64_t Trainer::steps_done() {
  return impl_->guarded([this] { return impl_->loop().active().step(); });
}

TrainerPosition Trainer::position() {
  const RunPosition now = impl_->guarded([this] { return impl_->loop().active().position(); });
  return {now.step, now.epoch, now.step_in_epoch};
}

DoneEvent Trainer::fit() {
  const auto lock = impl_->lock_outside_callbacks("fit");
  if (impl_->streamed()) {
    throw Error(ErrorCode::kInvalidArgument,
                "this trainer has no training set; pass streams to fit()");
  }
  return impl_->guarded([this] { return impl_->fit(nullptr); });
}

DoneEvent Trainer::fit(BatchStream& train, BatchStream* test, int64_t epochs) {
  const auto lock = impl_->lock_outside_callbacks("fit");
  check_epochs(impl_->streamed(), epochs);
  const EpochStreams streams{train, test, epochs};
  return impl_->guarded([&] { return impl_->fit(&streams); });
}

double Trainer::step(const Batch& batch, const std::vector<OptimizerSettings>& groups) {
  const auto lock = impl_->lock_outside_callbacks("step");
  check_single_steps(plan().schedule);
  const StepInput input{training_batch(batch, impl_->trained_model()), groups};
  return impl_->guarded([&] { return impl_->single_steps().step(input); });
}

EvalEvent Trainer::evaluate() {
  const auto lock = impl_->lock();
  plan();
  const Dataset* test = impl_->run().data().test.get();
  if (test == nullptr) {
    throw Error(ErrorCode::kInvalidArgument, "there is no test set; pass a data set to evaluate()");
  }
  return evaluate(*test);
}

EvalEvent Trainer::evaluate(const Dataset& dataset) {
  const auto lock = impl_->lock();
  plan();
  const DataSplits& own = impl_->run().data();
  const bool is_own = &dataset == own.test.get() || &dataset == own.train.get();
  if (!is_own) {
    check_model_takes(impl_->run().model(), "another data set than its own");
  }
  internal::check_dataset(&dataset, impl_->run().model(), "the data set");
  const Model& model = model_for(impl_->run().model(), ModelPurpose::kEvaluate);
  if (!is_own && impl_->forwards_calls()) {
    return evaluate(*internal::stream_of(dataset, impl_->run().config.train.batch, model.dtype()));
  }
  const ForwardedCall call{"evaluate", {&dataset == own.test.get() ? "test" : "train"}};
  return unless_interrupted(
      impl_->collective(call, [&] { return impl_->loop().evaluator().evaluate(dataset); }));
}

EvalEvent Trainer::evaluate(BatchStream& stream) {
  const auto lock = impl_->lock();
  plan();
  check_model_takes(impl_->run().model(), "a stream");
  return unless_interrupted(
      impl_->collective({"evaluate"}, [&] { return impl_->loop().evaluator().evaluate(stream); }));
}

at::Tensor Trainer::predict(const at::Tensor& inputs) { return predict_all({inputs}).front(); }

Tensors Trainer::predict_all(const Tensors& inputs) {
  const auto lock = impl_->lock();
  plan();
  const std::function<Tensors()> work = impl_->prediction_of(inputs);
  return impl_->collective({"predict", {}, internal::numbered(inputs)}, work);
}

StateDict Trainer::state_dict() {
  return impl_->collective({"state_dict"}, [this] {
    const Model& model = impl_->run().model();
    return cloned(public_state(model, impl_->read_state(state_names(model))));
  });
}

StateDict Trainer::optimizer_state() {
  return impl_->collective({"optimizer_state"}, [this] {
    const OptimizerState kept = millrace::optimizer_state(impl_->run().config.train);
    std::vector<std::string> suffixes = kept.buffers;
    suffixes.insert(suffixes.end(), kept.omitted.begin(), kept.omitted.end());
    suffixes.emplace_back("updates");
    std::vector<std::string> names;
    for (const std::string& parameter : parameter_names(impl_->run().model())) {
      for (const std::string& suffix : suffixes) {
        names.push_back(fmt::format("{}/{}", parameter, suffix));
      }
    }
    return cloned(impl_->read_state(names));
  });
}

void Trainer::load_state(const StateDict& values) {
  impl_->collective({"load_state"}, [&] { impl_->loop().runner().load(values); });
}

StateDict Trainer::aliases() {
  const auto lock = impl_->lock();
  impl_->check_allowed("aliases");
  if (impl_->control().external) {
    return {};  // the caller has the weights
  }
  return impl_->guarded([this] { return impl_->loop().session().state().aliases(); });
}

void Trainer::replace_model(const RunConfig& config, Model model, const Batch& example,
                            const StateDict& optimizer_state) {
  const auto lock = impl_->lock_outside_callbacks("replace_model");
  RunConfig own = config;
  const std::shared_ptr<Workload> workload = streamed_workload(own, std::move(model), example);
  impl_->guarded([&] { impl_->replace_model(own, workload, optimizer_state); });
}

void Trainer::replace_model(const RunConfig& config, ExternalModel model) {
  const auto lock = impl_->lock_outside_callbacks("replace_model");
  if (!impl_->streamed()) {
    throw Error(ErrorCode::kInvalidArgument,
                "replace_model() needs a trainer that was given an example batch");
  }
  RunConfig own = config;
  const std::shared_ptr<Workload> workload = external_workload(own, model);
  impl_->control().external = std::move(model);
  impl_->control().update = nullptr;
  impl_->guarded([&] { impl_->replace_model(own, workload, {}); });
}

void Trainer::save_checkpoint(const std::string& run_dir) {
  impl_->collective({"save_checkpoint", {run_dir}}, [&] { impl_->save(run_dir); });
}

void Trainer::export_weights(const std::string& path, int64_t max_shard_bytes) {
  export_weights(path, max_shard_bytes, {});
}

void Trainer::export_weights(const std::string& path, int64_t max_shard_bytes,
                             const std::vector<std::string>& sources) {
  if (path.empty() || max_shard_bytes < 0) {
    throw Error(ErrorCode::kInvalidArgument,
                "export_weights() needs a path, and a max_shard_bytes of 0 or more");
  }
  const std::optional<Error> failure = impl_->collective(
      {"export_weights"}, [&] { return impl_->export_weights(path, max_shard_bytes, sources); });
  if (failure) {
    throw Error(*failure);
  }
}

void Trainer::abort(const Error& error) {
  const auto lock = impl_->lock_outside_callbacks("abort");
  impl_->fail(error);
}

void Trainer::close() { impl_->close(); }

bool Trainer::is_closed() const { return impl_->is_closed(); }

bool Trainer::launcher_has_error() const { return impl_->launcher_has_error(); }

}  // namespace millrace
