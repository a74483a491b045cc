#include "millrace/model/convert/converted.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/text.h"
#include "millrace/model/compact_tensor.h"
#include "millrace/model/convert/called_model.h"
#include "millrace/model/convert/layer_reader.h"
#include "millrace/model/frozen_tensors.h"
#include "millrace/model/internal/device_loss.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace {
namespace {

constexpr int kModelFolderVersion = 1;

// The place of the member's text among `names`, which are in the order of the enumerators.
template <typename Enum>
Enum read_enum(Reader& reader, const char* key, const std::vector<std::string>& names) {
  const std::string text = reader.text(key);
  const auto found = std::ranges::find(names, text);
  if (found == names.end()) {
    throw reader.error(key,
                       fmt::format("expected {}, found {}", join(names, " or "), in_quotes(text)));
  }
  return static_cast<Enum>(found - names.begin());
}

// Whether the tensor can serve in that dtype. Mapped weights are converted when they are read.
bool can_supply(const at::Tensor& value, TensorKind kind, at::ScalarType dtype) {
  return value.scalar_type() == dtype || (kind != TensorKind::kBuffer && is_mapped(value) &&
                                          value.is_floating_point() && at::isFloatingType(dtype));
}

bool can_be_master(at::ScalarType master, at::ScalarType dtype) {
  return dtype == master ||
         (at::isFloatingType(dtype) && c10::elementSize(dtype) < c10::elementSize(master));
}

std::map<std::string, ConvertedTensor> read_tensor_list(Reader& manifest, const StateDict& values) {
  std::map<std::string, ConvertedTensor> tensors;
  for (Reader& reader : manifest.objects("tensors")) {
    const std::string name = reader.text("name");
    const auto kind = read_enum<TensorKind>(reader, "kind", {"parameter", "buffer", "constant"});
    const at::ScalarType dtype = read_dtype(reader);
    const std::vector<int64_t> shape = reader.integers("shape");
    const auto found = values.find(name);
    if (found == values.end() || !can_supply(found->second, kind, dtype) ||
        !found->second.sizes().equals(shape)) {
      throw reader.error("name",
                         fmt::format("the weights have no tensor {} of {} {}", in_quotes(name),
                                     dtype_name(dtype), internal::shape_text(shape)));
    }
    if (kind == TensorKind::kParameter && !can_be_master(read_dtype(manifest), dtype)) {
      throw reader.error("dtype",
                         "a trained parameter must have the model's dtype or a narrower one");
    }
    tensors[name] = {kind, found->second, reader.texts("state_names"), dtype};
    reader.raw("encoding");  // see read_encodings()
    reader.finish();
  }
  return tensors;
}

using QuantizedConstants = std::map<std::string, internal::QuantizedConstant>;

internal::QuantizedConstant read_encoding(Reader reader, const ConvertedTensor& tensor) {
  internal::QuantizedConstant result{
      at::kByte, reader.text("format"), reader.count("columns", 1), {}, read_dtype(reader)};
  const std::vector<std::string> roundings = reader.texts("roundings");
  for (std::size_t i = 0; i < roundings.size(); ++i) {
    const std::optional<at::ScalarType> dtype = find_dtype(roundings[i]);
    if (i >= result.roundings.size() || !dtype || !internal::is_16_bit_float(*dtype)) {
      throw reader.error("roundings", "expected at most two of bfloat16 and float16");
    }
    result.roundings[i] = dtype;
  }
  int64_t bytes = 0;
  try {
    bytes = internal::QuantizedFormat(result.format).row_bytes(result.columns);
  } catch (const Error& error) {
    throw reader.error("format", error.message());
  }
  if (tensor.kind != TensorKind::kConstant || tensor.dtype != at::kByte || tensor.value.dim() < 2 ||
      tensor.value.size(-1) != bytes || !at::isFloatingType(result.dtype)) {
    throw reader.error("", fmt::format("expected a constant with uint8 rows of {} bytes, which "
                                       "decodes to a floating-point dtype",
                                       bytes));
  }
  reader.finish();
  return result;
}

// Reads which constants are the codes of quantized weights.
QuantizedConstants read_encodings(Reader& manifest, const ConvertedParts& parts) {
  QuantizedConstants constants;
  for (Reader& entry : manifest.objects("tensors")) {
    if (entry.has("encoding")) {
      const std::string name = entry.text("name");
      constants.emplace(name, read_encoding(entry.object("encoding"), parts.tensors.at(name)));
    }
  }
  return constants;
}

// Adds the constants that are quantized when they are first read. They must be mapped, because only
// such a tensor never changes, and gives up its memory for the codes.
QuantizedConstants read_quantized(Reader& manifest, const ConvertedParts& parts) {
  QuantizedConstants constants = read_encodings(manifest, parts);
  if (!manifest.has("quantized")) {
    return constants;
  }
  const auto can_quantize = [](const ConvertedTensor& tensor) {
    const at::Tensor& value = tensor.value;
    return tensor.kind == TensorKind::kConstant && value.is_floating_point() && value.dim() == 2 &&
           std::min(value.size(0), value.size(1)) >= kernels::kQuantizedBlock && is_mapped(value);
  };
  Reader reader = manifest.object("quantized");
  for (const auto& [format, read_as] : internal::kQuantizingDtypes) {
    for (const std::string& name : reader.texts(format)) {
      const auto found = parts.tensors.find(name);
      if (found == parts.tensors.end() || !can_quantize(found->second)) {
        throw reader.error(format, fmt::format("{0} is not a constant floating-point matrix of at "
                                               "least {1} x {1} in a weights file",
                                               in_quotes(name), kernels::kQuantizedBlock));
      }
      const ConvertedTensor& tensor = found->second;
      internal::QuantizedConstant constant{read_as, format, tensor.value.size(1), {}, tensor.dtype};
      if (!constants.emplace(name, std::move(constant)).second) {
        throw reader.error(format, in_quotes(name) + " is listed twice");
      }
    }
  }
  reader.finish();
  return constants;
}

// The last layer has computed the loss. The target is [samples, samples of the whole batch].
class ConvertedLoss final : public Loss, public internal::DeviceLoss {
 public:
  const char* kind() const override { return "converted"; }
  bool runs_on_devices() const override { return true; }
  void check(const TensorSpec& output, const TensorSpec& /*target*/) const override {
    if (output.sample_elements() != 1 || !at::isFloatingType(output.dtype)) {
      throw Error(ErrorCode::kBadFile,
                  "expected one number as the loss, found " + to_string(output));
    }
  }

  // Gradients are sums over samples, so the share of the mean is multiplied by their number.
  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const int64_t* counts = target.const_data_ptr<int64_t>();
    const auto all = static_cast<double>(counts[1]);
    if (gradient != nullptr) {
      *gradient = output.new_full(output.sizes(), all);
    }
    return {.loss = output.item<double>() * all,
            .samples = counts[0],
            .weight = static_cast<double>(counts[0])};
  }

  internal::QueuedLoss enqueue(const at::Tensor& output, const at::Tensor& target,
                               at::Tensor& gradient) const override {
    const int64_t* counts = target.const_data_ptr<int64_t>();
    const auto all = static_cast<double>(counts[1]);
    gradient = output.new_full(output.sizes(), all);
    return {output.to(at::kDouble).mul(all).squeeze(), counts[0]};
  }

  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    if (gradients != nullptr) {
      gradients->assign(outputs.size(), {});
      return evaluate(outputs.front(), target, &gradients->front());
    }
    LossSums sums = evaluate(outputs.front(), target, nullptr);
    if (outputs.size() >= 2) {
      sums.weight = outputs[1].item<double>();
      sums.loss = sums.weight == 0 ? 0 : outputs[0].item<double>() * sums.weight;
    }
    if (outputs.size() >= 4) {
      sums.correct = outputs[2].item<int64_t>();
      sums.predictions = outputs[3].item<int64_t>();
    }
    return sums;
  }
};

// The caller computes the loss from the outputs (call/runner.h). The profiler gets zero gradients.
class CallersLoss final : public Loss {
 public:
  explicit CallersLoss(const TensorSpecs& outputs) {
    for (std::size_t k = 0; k < outputs.size(); ++k) {
      if (outputs[k].has_gradient) {
        seeded_.push_back(k);
      }
    }
  }

  const char* kind() const override { return "caller"; }
  bool runs_on_devices() const override { return true; }
  void check(const TensorSpec& /*output*/, const TensorSpec& /*target*/) const override {}

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    if (gradient != nullptr) {
      *gradient = output.new_zeros({}).expand(output.sizes());
    }
    return {.samples = target.const_data_ptr<int64_t>()[0]};
  }

  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    if (gradients != nullptr) {
      gradients->assign(outputs.size(), {});
      for (const std::size_t k : seeded_) {
        evaluate(outputs[k], target, &gradients->at(k));
      }
    }
    return evaluate(outputs.front(), target, nullptr);
  }

 private:
  std::vector<std::size_t> seeded_;
};

// What must agree for two layers to use the same flat buffer and buffers.
std::vector<std::string> layout_names(const Model& model) {
  std::vector<std::string> names;
  for (const LayerPtr& layer : model.layers) {
    names.push_back(layer->name());
    const auto add = [&names](const auto& specs) {
      for (const auto& spec : specs) {
        names.push_back(spec.name + internal::shape_text(spec.shape));
      }
    };
    add(layer->parameters());
    add(layer->borrowed());
    add(layer->buffers());
  }
  return names;
}

// Reads the member "sequence". Returns its entry for each layer; none if it is missing.
std::vector<Reader> read_sequence(Reader& manifest, ConvertedParts& parts) {
  if (!manifest.has("sequence")) {
    return {};
  }
  Reader reader = manifest.object("sequence");
  const std::vector<std::string>& symbols = parts.signature.symbols();
  const auto length = std::find(symbols.begin() + 2, symbols.end(), reader.text("length"));
  if (length == symbols.end()) {
    throw reader.error("length", "expected a symbol of the inputs' shapes other than B");
  }
  parts.length_symbol = static_cast<std::size_t>(length - symbols.begin());
  std::vector<Reader> layers = reader.objects("layers");
  if (layers.size() != manifest.objects("layers").size()) {
    throw reader.error("layers", "expected an entry for each layer of the model");
  }
  reader.finish();
  return layers;
}

// `differentiated` is null, unless the model is for calls.
Model read_converted(const Document& manifest, const StateDict& tensors,
                     const std::vector<std::size_t>* differentiated) {
  Reader reader(manifest);
  expect_artifact(reader, "model", kModelFolderVersion);
  const auto parts = std::make_shared<ConvertedParts>(reader, tensors);
  parts->manifest = to_json(manifest.root, -1);
  Model model;
  model.name = reader.text("name");
  model.parameter_dtype = float_dtype(reader.text("dtype"));
  TensorSpecs inputs = parts->signature.specs();
  const std::vector<std::size_t> sources =
      differentiated == nullptr ? std::vector<std::size_t>() : *differentiated;
  for (const std::size_t input : sources) {
    inputs.at(input).has_gradient = true;
  }
  model.input = inputs.front();
  model.extra_inputs.assign(inputs.begin() + 1, inputs.end());
  model.converted = parts;
  if (parts->purpose != ModelPurpose::kPredict) {
    model.loss = std::make_unique<ConvertedLoss>();
  }
  std::map<std::string, std::string> owners;
  const internal::LayerUse use{sources, *model.parameter_dtype, differentiated != nullptr,
                               read_quantized(reader, *parts)};
  TensorSpecs previous;
  std::vector<Reader> sequence = read_sequence(reader, *parts);
  for (Reader& layer : reader.objects("layers")) {
    if (!sequence.empty()) {
      parts->sequence_layers.push_back(internal::read_sequence_layer(
          sequence[model.layers.size()], layer, *parts, previous, use, owners));
    }
    const int before = static_cast<int>(model.layers.size()) - 1;
    model.append(internal::read_converted_layer(layer, *parts, previous, use, owners),
                 before < 0 ? std::vector{kModelInput} : std::vector{before, kModelInput});
    previous = model.layers.back()->outputs({});
  }
  if (differentiated != nullptr) {
    model.loss = std::make_unique<CallersLoss>(previous);
  }
  reader.finish();
  check_model(model);
  return model;
}

}  // namespace

ConvertedParts::ConvertedParts(Reader& reader, const StateDict& values)
    : purpose(read_enum<ModelPurpose>(reader, "purpose", {"train", "evaluate", "predict"})),
      tensors(read_tensor_list(reader, values)),
      signature(reader, tensors_of_kind(TensorKind::kConstant)),
      whole_batch(reader.text("whole_batch", "")) {}

at::Tensor ConvertedParts::tensor(const std::string& name, TensorKind kind) const {
  const auto found = tensors.find(name);
  if (found == tensors.end() || found->second.kind != kind) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format("no {} is called {}", kind == TensorKind::kParameter ? "parameter" : "buffer",
                    in_quotes(name)));
  }
  return found->second.value;
}

StateDict ConvertedParts::tensors_of_kind(TensorKind kind) const {
  StateDict found;
  for (const auto& [name, tensor] : tensors) {
    if (tensor.kind == kind) {
      found[name] = tensor.value;
    }
  }
  return found;
}

void ConvertedParts::repeat_rewrites(Model& model) const {
  for (const auto& rewrite : rewrites) {
    rewrite(model);
  }
}

Model converted_model(const Document& manifest, const StateDict& tensors) {
  try {
    return read_converted(manifest, tensors, nullptr);
  } catch (Error& error) {
    if (!error.file()) {
      error.in_file(manifest.file);
    }
    throw;
  }
}

Model called_model(const Document& manifest, const StateDict& tensors,
                   const std::vector<std::size_t>& differentiated) {
  return read_converted(manifest, tensors, &differentiated);
}

const Model& model_for(const Model& model, ModelPurpose purpose) {
  if (model.converted == nullptr || purpose == ModelPurpose::kTrain) {
    // NOLINTNEXTLINE(bugprone-return-const-ref-from-parameter): no model is a temporary
    return model;
  }
  const bool evaluates = purpose == ModelPurpose::kEvaluate;
  const Model* found =
      (evaluates ? model.converted->evaluation : model.converted->prediction).get();
  const char* what = evaluates ? "evaluation" : "prediction";
  if (found == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("{} was converted without graphs for {}; millrace.convert reports why",
                            model.name, what));
  }
  if (found->converted->purpose != purpose || layout_names(*found) != layout_names(model)) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("the {} graphs of {} do not belong to its training graphs; convert the "
                            "model again",
                            what, model.name));
  }
  return *found;
}

StateDict public_state(const Model& model, const StateDict& trained) {
  StateDict state;
  const auto add = [&](const std::string& key, const std::string& name) {
    const auto found = trained.find(name);
    if (found == trained.end()) {
      throw Error(ErrorCode::kBadFile, fmt::format("the weights lack {}", in_quotes(name)));
    }
    state[key] = found->second;
  };
  if (model.converted == nullptr) {
    for (const std::string& name : state_names(model)) {
      add(name, name);
    }
    return state;
  }
  const std::set<std::string> codes = encoded_tensors(model);
  for (const auto& [name, tensor] : model.converted->tensors) {
    if (codes.contains(name)) {  // no reader of a state dict could decode them
      continue;
    }
    for (const std::string& key : tensor.state_names) {
      if (tensor.kind == TensorKind::kConstant) {
        state[key] = tensor.value;
      } else {
        add(key, name);
      }
    }
  }
  return state;
}

}  // namespace millrace
