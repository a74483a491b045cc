#include "millrace/runtime/train/workload.h"

#include <ATen/CPUGeneratorImpl.h>
#include <fmt/format.h>

#include <filesystem>
#include <mutex>
#include <numeric>
#include <set>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/host_memory.h"
#include "millrace/data/class_notes.h"
#include "millrace/data/description.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/emulated.h"
#include "millrace/runtime/checkpoint/safetensors_index.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

constexpr const char* kTrainingInputs = "training_inputs";  // in Model::data_tensors

// Seeds libtorch's generator while it lives, so that a user's modules and data come out the same in
// every process.
class SeededLibtorch {
 public:
  explicit SeededLibtorch(uint64_t seed) {
    const std::lock_guard lock(generator_.mutex());
    before_ = generator_.get_state();
    generator_.set_current_seed(seed);
  }
  ~SeededLibtorch() {
    const std::lock_guard lock(generator_.mutex());
    generator_.set_state(before_);
  }
  SeededLibtorch(const SeededLibtorch&) = delete;
  SeededLibtorch& operator=(const SeededLibtorch&) = delete;

 private:
  at::Generator generator_ = at::detail::getDefaultCPUGenerator();
  at::Tensor before_;
};

at::Tensor all_inputs_of(const Dataset& data, at::ScalarType dtype) {
  if (data.in_epoch(0, 0) != nullptr) {
    throw Error(ErrorCode::kUnsupported,
                "this model holds its training samples, so they cannot change between epochs; set "
                "augment = \"none\"")
        .at_key("data.augment");
  }
  std::vector<int64_t> indices(static_cast<std::size_t>(data.size()));
  std::iota(indices.begin(), indices.end(), 0);
  return data.get(indices.data(), data.size(), dtype).input;
}

// A program's own models decide for themselves.
void check_can_regress(const std::string& model) {
  const std::set<std::string> builtins = {
#define MODEL(name, symbol, text, options) name,
#include "millrace/model/builtin.def"
#undef MODEL
  };
  if (model != "mlp" && builtins.contains(model)) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("the label is continuous, and the model \"{}\" cannot do regression; use "
                    "\"mlp\", or set data.task = \"classification\"",
                    model))
        .at_key("model.name");
  }
}

// `fitted` may be null.
DataSplits read_splits(const RunConfig& config, const Preprocessor* fitted) {
  const SeededLibtorch seeded(config.train.seed);
  Document options{"[data]", config.data.options};
  Reader reader(options);
  std::optional<DataSplits> loaded =
      fitted != nullptr ? fitted->load(reader, config.train.seed) : std::nullopt;
  if (loaded) {
    return *std::move(loaded);
  }
  DataSplits data = find_dataset(config.data.name).make(reader, config.train.seed);
  reader.finish();
  if (!config.emulates_model() && data.train != nullptr) {
    const std::vector<std::string> classes = class_notes(data);
    data.notes.insert(data.notes.begin(), classes.begin(), classes.end());
  }
  return data;
}

// Reads samples only for a model that holds them, and only if `data_tensors` lacks them.
Workload with_model(const RunConfig& config, DataSplits data, StateDict data_tensors) {
  Workload workload{std::move(data), {}};
  workload.preprocessing = describe_dataset(config.data.name, *workload.data.train);
  if (config.emulates_model()) {
    const Profile profile = profile_from(read_document(config.emulate->profile));
    TensorSpec input = workload.data.train->input();
    input.dtype = float_dtype(config.train.dtype);
    workload.model =
        emulated_model(profile, config.emulate->shrink.value_or(default_shrink(profile)), input,
                       workload.data.train->num_classes());
    check_model(workload.model);
    return workload;
  }
  if (!config.model.path.empty()) {
    workload.model = read_model_folder(config.model.path, config.train.kernels);
    set_up_model(workload.model, config);
    return workload;
  }
  const SeededLibtorch seeded(config.train.seed);
  const ModelEntry& model = find_model(config.model.name);
  if (workload.data.train->target_scale()) {
    check_can_regress(model.name);
  }
  Document model_options{"[model]", config.model.options};
  Reader model_reader(model_options);
  ModelRequest request{.options = model_reader,
                       .input = workload.data.train->input(),
                       .num_classes = workload.data.train->num_classes()};
  request.dtype = float_dtype(config.train.dtype);
  request.extra_inputs = workload.data.train->extra_inputs();
  if (at::isFloatingType(request.input.dtype)) {
    request.input.dtype = request.dtype;
  }
  request.training_inputs = [&workload, &data_tensors, dtype = request.dtype] {
    workload.model_holds_data = true;
    at::Tensor& inputs = data_tensors[kTrainingInputs];
    if (!inputs.defined()) {
      inputs = all_inputs_of(*workload.data.train, dtype);
    }
    return inputs;
  };
  const std::optional<int64_t>& memory_bytes = config.parallel.memory_bytes;
  request.memory_bytes = memory_bytes ? static_cast<double>(*memory_bytes) : host_memory_bytes();
  request.seed = config.train.seed;
  workload.model = model.make(request);
  workload.model.data_tensors.merge(data_tensors);
  model_reader.finish();
  set_up_model(workload.model, config);
  set_up_data(workload, config);
  return workload;
}

Workload checked_workload(const RunConfig& config, const Preprocessor* fitted) {
  Workload workload = with_model(config, read_splits(config, fitted), {});
  if (!config.emulates_model()) {
    check_fit(workload.model, *workload.data.train);
  }
  return workload;
}

}  // namespace

DataSplits make_data(const RunConfig& config) { return read_splits(config, nullptr); }

Workload load_workload(const RunConfig& config) { return checked_workload(config, nullptr); }

Workload reload_workload(const RunConfig& config, const Document& preprocessing) {
  return checked_workload(config, restore_preprocessor(preprocessing).get());
}

std::optional<Workload> restore_workload(const RunConfig& config, const Document& preprocessing,
                                         int64_t samples, const StateDict& data_tensors) {
  std::unique_ptr<Dataset> train = restore_dataset(
      preprocessing, samples,
      [config](const Preprocessor& fitted) { return read_splits(config, &fitted); });
  if (train == nullptr) {
    return std::nullopt;
  }
  Workload workload = with_model(config, {std::move(train), nullptr}, data_tensors);
  check_model(workload.model);
  return workload;
}

Model read_model_folder(const std::string& folder, CpuKernels kernels) {
  const Document training = read_document(folder + "/model.json");
  const StateDict tensors = map_weights(folder + "/weights.safetensors");
  const auto model_of = [&](const Document& manifest) {
    Model model = converted_model(manifest, tensors);
    model.kernels = kernels;
    return model;
  };
  const auto read_optional = [&](const char* name) -> std::shared_ptr<Model> {
    const std::string file = fmt::format("{}/{}", folder, name);
    return std::filesystem::exists(file) ? std::make_shared<Model>(model_of(read_document(file)))
                                         : nullptr;
  };
  Model model = model_of(training);
  if (model.converted->purpose != ModelPurpose::kTrain) {
    throw Error(ErrorCode::kBadFile, "expected the graphs for training")
        .in_file(training.file)
        .at_key("purpose");
  }
  model.converted->evaluation = read_optional("evaluate.json");
  model.converted->prediction = read_optional("predict.json");
  return model;
}

void check_fit(const Model& model, const Dataset& data) {
  check_model(model);
  if (model.converted != nullptr) {
    const int64_t first = 0;
    const Batch sample = data.get(&first, 1, model.dtype());
    try {
      model.converted->signature.check_inputs(sample);
    } catch (const Error& error) {
      throw Error(error.code(), "the data does not fit the model: " + error.message())
          .at_key("data");
    }
    return;
  }
  // Floating-point targets are delivered in the model's dtype.
  TensorSpec target = data.target();
  if (at::isFloatingType(target.dtype) && at::isFloatingType(model.target.dtype)) {
    target.dtype = model.target.dtype;
  }
  if (model.target != target) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("the model \"{}\" expects targets of {}, but the data has {}; choose data "
                    "that fits the model",
                    model.name, to_string(model.target), to_string(target)))
        .at_key("data");
  }
}

}  // namespace millrace
