#include "millrace/api/saved_run.h"

#include <fmt/format.h>

#include <filesystem>

#include "millrace/api/internal/arguments.h"
#include "millrace/api/process_setup.h"
#include "millrace/api/trainer.h"
#include "millrace/config/load.h"
#include "millrace/model/graph/converted.h"
#include "millrace/report/run_folder.h"
#include "millrace/train/init_weights.h"
#include "millrace/train/training_loop.h"

namespace millrace {
namespace {

// The run folder that `path` is in.
std::filesystem::path run_dir_of(const std::string& path) {
  std::filesystem::path dir = std::filesystem::absolute(path).lexically_normal();
  for (int up = 0; up < 4 && !dir.empty(); ++up, dir = dir.parent_path()) {
    if (std::filesystem::exists(dir / kConfigFile)) {
      return dir;
    }
  }
  throw Error(
      ErrorCode::kBadFile,
      fmt::format("no run folder here or above: expected {} beside checkpoints/", kConfigFile))
      .in_file(path);
}

// A checkpoint with the model, data and plan of its run.
struct SavedRun {
  explicit SavedRun(const std::string& path)
      : checkpoint_path(resolve_checkpoint(path)), dir(run_dir_of(path)) {
    update_catalog();
    config = read_run_config(dir / kConfigFile, {}, WorkloadSource::kCaller);
    checkpoint = read_checkpoint(checkpoint_path);
    if (std::filesystem::exists(dir / kModelFolder)) {
      workload.model = read_model_folder(dir / kModelFolder);
    } else if (config.data.name.empty()) {
      throw Error(ErrorCode::kUnsupported,
                  "this run's model was passed in code; load it there with TrainerOptions::resume")
          .in_file(dir);
    } else {
      workload = load_workload(config);
      if (workload.model.converted != nullptr && !config.train.init_weights.empty()) {
        apply_init_weights(workload, config.train.init_weights);  // checkpoints hold no constants
      }
    }
  }

  std::unique_ptr<Session> session() const {
    auto made = std::make_unique<Session>(
        session_setup(workload.model, plan_from(read_document(dir / kPlanFile)), config));
    load_into(checkpoint, *made);
    return made;
  }

  std::string checkpoint_path;
  std::filesystem::path dir;
  RunConfig config;
  LoadedCheckpoint checkpoint;
  Workload workload;
};

}  // namespace

CheckpointEvaluation evaluate_checkpoint(const std::string& path) {
  const SavedRun run(path);
  if (run.workload.data.test == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                "this run's data was passed in code; evaluate it there, with Trainer(resume=...)")
        .in_file(run.dir);
  }
  const LossSums sums = run.session()->evaluate(*run.workload.data.test, run.config.train.batch);
  const CheckpointManifest& manifest = run.checkpoint.manifest;
  return {run.checkpoint_path, eval_event(sums, manifest.epoch, manifest.step)};
}

SavedWeights read_weights(const std::string& run_or_checkpoint) {
  const SavedRun run(run_or_checkpoint);
  return {run.checkpoint_path, run.checkpoint.manifest.step,
          public_state(run.workload.model, by_name(run.checkpoint.tensors))};
}

class Predictor::Impl {
 public:
  explicit Impl(const std::string& path) : run(path), session(run.session()) {}

  SavedRun run;
  std::unique_ptr<Session> session;
};

Predictor::Predictor(const std::string& run_or_checkpoint)
    : impl_(std::make_unique<Impl>(run_or_checkpoint)) {}
Predictor::~Predictor() = default;
Predictor::Predictor(Predictor&&) noexcept = default;
Predictor& Predictor::operator=(Predictor&&) noexcept = default;

const RunConfig& Predictor::config() const { return impl_->run.config; }
const Dataset* Predictor::dataset() const { return impl_->run.workload.data.train.get(); }

std::vector<std::string> Predictor::input_names() const {
  const Model& model = model_for(impl_->run.workload.model, ModelPurpose::kPredict);
  if (model.converted != nullptr) {
    return model.converted->signature.input_names();
  }
  std::vector<std::string> names = {"input"};
  for (std::size_t i = 0; i < model.extra_inputs.size(); ++i) {
    names.push_back(fmt::format("extra{}", i));
  }
  return names;
}

std::vector<at::Tensor> Predictor::predict(const std::vector<at::Tensor>& inputs) {
  BatchList batches =
      internal::prediction_batches(inputs, impl_->run.workload.model, config().train.batch);
  return internal::joined_outputs(impl_->session->predict(batches));
}

}  // namespace millrace
