#include "millrace/api/saved_run.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <string_view>
#include <utility>

#include "millrace/api/internal/arguments.h"
#include "millrace/api/internal/output_check.h"
#include "millrace/api/internal/run_directory.h"
#include "millrace/api/process_setup.h"
#include "millrace/api/trainer.h"
#include "millrace/base/cuda.h"
#include "millrace/base/heap.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/frozen_tensors.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/checkpoint/resume.h"
#include "millrace/runtime/train/indexed_input.h"
#include "millrace/runtime/train/loop/run_evaluator.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/init_weights.h"
#include "millrace/runtime/train/state/checkpoint_model.h"
#include "millrace/runtime/train/state/earlier_defaults.h"
#include "millrace/runtime/train/state/identity.h"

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

// The run's configuration. A relative path is taken from the folder in which the run was started,
// if it still exists there. The checks for training are left out, because they read the schedule,
// plan and cluster files.
RunConfig stored_config(const std::filesystem::path& dir) {
  const std::optional<internal::RunStart> start = internal::read_run_start(dir);
  Document document = read_document(dir / kConfigFile);
  for (const auto& [table, key] : {std::pair("data", "path"),
                                   {"model", "path"},
                                   {"train", "init_weights"},
                                   {"emulate", "profile"},
                                   {"parallel", "plan"},
                                   {"parallel", "cluster"},
                                   {"parallel", "schedule"}}) {
    const Value* keys = document.root.find(table);
    const Value* value = keys != nullptr ? keys->find(key) : nullptr;
    if (!start || value == nullptr || value->string.empty()) {
      continue;
    }
    // A method's name is no path, even if a folder has it.
    const bool is_name = std::string_view(table) == "parallel" &&
                         value->string.find_first_of("./") == std::string::npos;
    const std::filesystem::path there = std::filesystem::path(start->working_dir) / value->string;
    std::error_code ignored;
    if (!is_name && std::filesystem::exists(there, ignored)) {
      apply_setting(document,
                    fmt::format("{}.{}={}", table, key, to_json(Value::of(there.string()))));
    }
  }
  return run_config_from(document, WorkloadSource::kCaller);
}

std::string change_note(const std::vector<IdentityDifference>& changes) {
  return "the data has changed since the checkpoint: " + describe(changes);
}

bool has_frozen_weights(const Model& model) {
  return model.converted != nullptr &&
         std::ranges::any_of(model.converted->tensors, [](const auto& named) {
           return named.second.kind == TensorKind::kConstant && !named.second.state_names.empty();
         });
}

enum class SampleUse { kNeeded, kNotNeeded };

// A checkpoint with the model, data and plan of its run.
struct SavedRun {
  SavedRun(const std::string& path, SampleUse samples)
      : checkpoint(*find_resume_point(nullptr, resolve_checkpoint(path), true)),
        dir(run_dir_of(path)) {
    update_catalog();
    config = stored_config(dir);
    load_torch_for(config.train.device);
    inherit_data_options(checkpoint.manifest, config);
    if (std::filesystem::exists(dir / kModelFolder)) {
      workload.model = read_model_folder(dir / kModelFolder, config.train.kernels);
      set_up_model(workload.model, config);
    } else if (config.data.name.empty()) {
      throw Error(ErrorCode::kUnsupported,
                  "this run's model was passed in code; load it there with TrainerOptions::resume")
          .in_file(dir);
    } else {
      load_in_stored_encoding(checkpoint.manifest, config, [&] { load(samples); });
      if (has_frozen_weights(workload.model) && !config.train.init_weights.empty()) {
        apply_init_weights(workload, config);  // checkpoints hold no constants
      }
    }
    config.train.dtype = dtype_name(workload.model.dtype());
  }

  void load(SampleUse samples) {
    const std::string recorded = recorded_preprocessing(checkpoint.manifest.identity);
    if (recorded.empty()) {
      const Value* path = config.data.options.find("path");
      std::error_code ignored;
      if (path != nullptr && !path->string.empty() && find_dataset(config.data.name).restore &&
          !std::filesystem::exists(path->string, ignored)) {
        throw Error(ErrorCode::kBadFile,
                    fmt::format("not found; this run of an earlier release needs its training "
                                "data, so restore it, or correct data.path in {}",
                                (dir / kConfigFile).string()))
            .in_file(path->string);
      }
      workload = load_workload(config);
      return;
    }
    const Document preprocessing = parse_json(
        recorded, fmt::format("{} in {}/{}", kPreprocessingKey, checkpoint.path, kManifestFile));
    std::optional<Workload> restored;
    if (samples == SampleUse::kNotNeeded) {
      restored = restore_workload(config, preprocessing, checkpoint.manifest.samples,
                                  by_name(checkpoint.reader->read_data_tensors()));
    }
    is_restored = restored.has_value();
    workload = is_restored ? *std::move(restored) : reload_workload(config, preprocessing);
  }

  // Between the checkpoint and the data that was read now, if any.
  std::vector<IdentityDifference> data_differences() const {
    const CheckpointManifest& manifest = checkpoint.manifest;
    std::vector<IdentityDifference> changes;
    if (is_restored || workload.data.train == nullptr) {
      return changes;
    }
    if (!manifest.identity.values.empty()) {
      changes = compare_identities(manifest.identity, run_identity(config, workload));
    } else if (const int64_t size = workload.data.train->size(); size != manifest.samples) {
      changes.push_back({"data.train", fmt::format("{} samples", manifest.samples),
                         fmt::format("{} samples", size)});
    }
    // The preprocessing includes the class names.
    const bool renamed = !changes.empty() && changes.front().key == "data.class_names";
    std::erase_if(changes, [renamed](const IdentityDifference& change) {
      return change.key != "data.class_names" && change.key != "data.train" &&
             change.key != "data.test" && (renamed || change.key != "data.preprocessing");
    });
    return changes;
  }

  bool is_refitted(const std::vector<IdentityDifference>& changes) const {
    return recorded_preprocessing(checkpoint.manifest.identity).empty() &&
           !workload.preprocessing.empty() &&
           std::ranges::count(changes, "data.train", &IdentityDifference::key) > 0;
  }

  // How the data has changed since the checkpoint. Throws if the weights no longer fit it.
  std::vector<std::string> data_changes() const {
    const std::vector<IdentityDifference> changes = data_differences();
    if (changes.size() > 1 && changes.front().key == "data.class_names") {
      throw Error(
          ErrorCode::kInvalidArgument,
          fmt::format(
              "the classes are not those that the model was trained on: {}; restore their names",
              describe({changes.front()})))
          .in_file(checkpoint.path);
    }
    if (workload.model_holds_data &&
        std::ranges::count(changes, "data.train", &IdentityDifference::key) > 0) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("this model is built from its training samples, which have changed: "
                              "{}; restore them",
                              describe(changes)))
          .in_file(checkpoint.path);
    }
    if (changes.empty()) {
      return {};
    }
    std::vector<std::string> notes = {
        change_note(changes) +
        (is_refitted(changes)
             ? "; an earlier release stored this run without its preprocessing, so the results "
               "may be wrong until you restore the data"
             : "")};
    // Such as those on categories and classes that the model does not know.
    constexpr std::string_view kPrefix = "warning: ";
    for (const std::string& note : workload.data.notes) {
      if (note.starts_with(kPrefix)) {
        notes.push_back(note.substr(kPrefix.size()));
      }
    }
    return notes;
  }

  internal::OutputCheck output_check() const { return {dir, config, checkpoint}; }

  void check_weights() const {
    check_tensors(checkpoint.manifest, workload.model, config.train, checkpoint.path);
  }

  CheckpointModel open(ModelPurpose purpose) const {
    check_weights();
    const Plan plan = plan_from(read_document(dir / kPlanFile));
    return {model_for(workload.model, purpose), *checkpoint.reader, plan,
            compute_device(config.train.device, 0), resident_weight_bytes(plan)};
  }

  ResumePoint checkpoint;
  std::filesystem::path dir;
  RunConfig config;
  Workload workload;
  bool is_restored = false;  // from the checkpoint alone
};

}  // namespace

CheckpointEvaluation evaluate_checkpoint(const std::string& path) {
  const SavedRun run(path, SampleUse::kNeeded);
  const IndexedInput* indexed = find_indexed_input(run.workload.model);
  if (indexed != nullptr) {
    indexed->check_test_set(*run.workload.data.train, run.dir);
  }
  if (run.workload.data.test == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                "this run's data was passed in code; evaluate it there, with Trainer(resume=...)")
        .in_file(run.dir);
  }
  std::vector<std::string> notes = run.data_changes();
  CheckpointModel model = run.open(ModelPurpose::kEvaluate);
  const DatasetSums sums =
      indexed != nullptr
          ? indexed->evaluate(model, *run.workload.data.train)
          : DatasetSums{model.evaluate(*run.workload.data.test, run.config.train.batch)};
  const CheckpointManifest& manifest = run.checkpoint.manifest;
  const EvalEvent event = eval_event(sums, manifest.epoch, manifest.step);
  return {run.checkpoint.path, with_rmse(event, run.workload.model, *run.workload.data.test),
          std::move(notes)};
}

CheckpointExport export_checkpoint(const std::string& run_or_checkpoint, const std::string& path,
                                   int64_t max_shard_bytes, std::vector<std::string>* notes) {
  SavedRun run(run_or_checkpoint, SampleUse::kNotNeeded);
  run.check_weights();
  const std::vector<IdentityDifference> changes = run.data_differences();
  const bool refitted = run.is_refitted(changes);
  std::string preprocessing = recorded_preprocessing(run.checkpoint.manifest.identity);
  if (refitted) {
    run.workload.model.data_tensors.clear();
  } else if (preprocessing.empty()) {
    preprocessing = run.workload.preprocessing;
  }
  if (notes != nullptr && !changes.empty()) {
    notes->push_back(
        change_note(changes) +
        (refitted ? "; the export has no preprocessing until you restore the data" : ""));
  }
  if (notes != nullptr && !run.workload.model.data_tensors.empty()) {
    notes->emplace_back(
        "the export contains the training samples, because this model is built from them");
  }
  if (notes != nullptr && !encoded_tensors(run.workload.model).empty()) {
    notes->emplace_back("the export leaves out the quantized weights");
  }
  const TransientMemory transient;
  WeightsExporter exporter(run.workload.model, path, max_shard_bytes, preprocessing);
  const internal::OutputCheck outputs = run.output_check();
  for (const std::filesystem::path& file : exporter.affected_files()) {
    outputs.check(file);
  }
  for (const std::string& name : export_order(run.workload.model)) {
    exporter.write(run.checkpoint.reader->read(name));
  }
  return {run.checkpoint.path, run.checkpoint.manifest.step, exporter.commit()};
}

class Predictor::Impl {
 public:
  explicit Impl(const std::string& path)
      : run(path, SampleUse::kNotNeeded),
        notes(run.data_changes()),
        model(run.open(ModelPurpose::kPredict)) {}

  SavedRun run;
  std::vector<std::string> notes;
  CheckpointModel model;
};

Predictor::Predictor(const std::string& run_or_checkpoint)
    : impl_(std::make_unique<Impl>(run_or_checkpoint)) {}
Predictor::~Predictor() = default;
Predictor::Predictor(Predictor&&) noexcept = default;
Predictor& Predictor::operator=(Predictor&&) noexcept = default;

const RunConfig& Predictor::config() const { return impl_->run.config; }
const Dataset* Predictor::dataset() const { return impl_->run.workload.data.train.get(); }
const Model& Predictor::model() const { return impl_->run.workload.model; }
int64_t Predictor::step() const { return impl_->run.checkpoint.manifest.step; }
const std::vector<std::string>& Predictor::notes() const { return impl_->notes; }

void Predictor::check_output(const std::string& path) const {
  impl_->run.output_check().check(path);
}

at::Tensor Predictor::read_tensor(const std::string& name) {
  return impl_->run.checkpoint.reader->read(name);
}

std::vector<std::string> Predictor::input_names() const {
  const Model& model = model_for(impl_->run.workload.model, ModelPurpose::kPredict);
  if (model.converted != nullptr) {
    return model.converted->signature.input_names();
  }
  const IndexedInput* indexed = find_indexed_input(model);
  std::vector<std::string> names = {indexed != nullptr ? indexed->name : "input"};
  for (std::size_t i = 0; i < model.extra_inputs.size(); ++i) {
    names.push_back(fmt::format("extra{}", i));
  }
  return names;
}

InputSamples Predictor::resolve_ids(const at::Tensor& input) const {
  const IndexedInput* indexed = find_indexed_input(model());
  return indexed != nullptr ? indexed->resolve_ids(*dataset(), input) : InputSamples{input};
}

std::vector<at::Tensor> Predictor::predict(const std::vector<at::Tensor>& inputs) {
  if (const IndexedInput* indexed = find_indexed_input(model())) {
    return indexed->predict(impl_->model, *dataset(), inputs);
  }
  BatchList batches =
      internal::prediction_batches(inputs, impl_->run.workload.model, config().train.batch);
  return internal::joined_outputs(impl_->model.predict(batches));
}

}  // namespace millrace
