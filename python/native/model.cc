// _native.Model: a converted model, run layer by layer to compare it with its PyTorch module;
// and the files that hold its weights.
#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <filesystem>
#include <map>
#include <memory>
#include <tuple>
#include <utility>

#include "millrace/base/dtypes.h"
#include "millrace/base/safetensors_header.h"
#include "millrace/core/report/input_files.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/model/quantized_matrix.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/checkpoint/export.h"
#include "millrace/runtime/checkpoint/safetensors_index.h"
#include "python/native/bindings.h"
#include "python/native/calls.h"

namespace millrace {
namespace {

struct Microbatch {
  Tensors inputs;
  int64_t first = 0;
};

struct SavedForward {
  LayerContext context;
  Tensors saved;
  std::shared_ptr<ParameterStore> store;  // of `context`; Python copies this struct
};

// The layer's initial weights with their names, in the order that its passes take them.
std::pair<std::vector<std::string>, Tensors> weights_of(const Model& model, const Layer& layer,
                                                        at::Device device) {
  std::vector<std::string> names;
  for (const ParameterSpec& own : layer.parameters()) {
    names.push_back(own.name);
  }
  for (const BorrowedParameter& borrowed : layer.borrowed()) {
    names.push_back(borrowed.name);
  }
  Tensors weights;
  weights.reserve(names.size());
  for (const std::string& name : names) {
    const ConvertedTensor& tensor = model.converted->tensors.at(name);
    weights.push_back(as_operand(tensor.value, tensor.dtype).contiguous().to(device));
  }
  return {names, weights};
}

Tensors tensors_on(at::Device device, Tensors tensors) {
  for (at::Tensor& tensor : tensors) {
    if (tensor.defined()) {
      tensor = tensor.resolve_conj().resolve_neg().to(device);  // DLPack has no such flags
    }
  }
  return tensors;
}

// Arguments and results are on the host. On another device, `buffers` stay as they are.
std::pair<Tensors, SavedForward> run_forward(const Model& model, std::size_t index,
                                             const Microbatch& microbatch, Tensors inputs,
                                             const StateDict& buffers, uint64_t seed, int64_t step,
                                             const std::string& device_name) {
  const Layer& layer = *model.layers.at(index);
  const at::Device device(device_name);
  const c10::DeviceGuard guard(device);
  for (at::Tensor& input : inputs) {
    input = input.contiguous();
  }
  inputs.insert(inputs.end(), microbatch.inputs.begin(), microbatch.inputs.end());
  for (std::size_t k = 0; k < inputs.size(); ++k) {
    inputs[k] = layer.reads_on_host(k) ? inputs[k] : inputs[k].to(device);
  }
  Tensors own;
  for (const BufferSpec& buffer : layer.buffers()) {
    own.push_back(buffers.at(buffer.name).to(device));
  }
  SavedForward pass{{.training = model.converted->purpose == ModelPurpose::kTrain,
                     .seed = seed,
                     .step = step,
                     .first_place = microbatch.first},
                    {},
                    nullptr};
  if (!device.is_cpu()) {
    pass.store = std::make_shared<ParameterStore>(model.dtype(), device);
    pass.context.store = pass.store.get();
    pass.context.host_batch = microbatch.inputs;
  }
  LayerContext context = pass.context;
  context.buffers = own;
  Tensors outputs =
      layer.forward_all(context, inputs, weights_of(model, layer, device).second, pass.saved);
  return {tensors_on(at::kCPU, std::move(outputs)), std::move(pass)};
}

// Returns the gradients of the previous layer's outputs, and the others by name: those of the
// parameters, added to their `sums` if there are any, and those of the model's inputs as "input 1".
std::pair<Tensors, StateDict> run_backward(const Model& model, std::size_t index, SavedForward pass,
                                           const Tensors& gradients, const StateDict& sums) {
  const Layer& layer = *model.layers.at(index);
  const at::Device device = pass.context.device();
  const c10::DeviceGuard guard(device);
  const auto [names, weights] = weights_of(model, layer, device);
  Tensors kept;
  Tensors inputs =
      tensors_on(at::kCPU, layer.backward_input_all(pass.context, pass.saved, weights,
                                                    tensors_on(device, gradients), true, kept));
  const std::size_t num_previous = inputs.size() - model.input_specs().size();
  StateDict named;
  for (std::size_t k = num_previous; k < inputs.size(); ++k) {
    if (inputs[k].defined()) {
      named["input " + std::to_string(k - num_previous)] = inputs[k];
    }
  }
  inputs.resize(num_previous);
  Tensors added;
  for (std::size_t w = 0; w < weights.size(); ++w) {
    const auto sum = sums.find(names[w]);
    added.push_back(sum == sums.end() ? weights[w].new_zeros(weights[w].sizes())
                                      : sum->second.to(device));
  }
  layer.backward_weight(pass.context, kept, added);
  for (std::size_t w = 0; w < weights.size(); ++w) {
    named[names[w]] = added[w].cpu();
  }
  return {inputs, named};
}

// The layers share the tensor objects, so replacing their data reaches every graph.
void rebind_tensors(const Model& model, const StateDict& values) {
  for (const auto& [name, value] : values) {
    if (const auto own = model.converted->tensors.find(name);
        own != model.converted->tensors.end()) {
      MILLRACE_CHECK(
          value.is_same_size(own->second.value) && value.dtype() == own->second.value.dtype(),
          name);
      own->second.value.set_data(value);
    }
  }
}

Batch all_samples_of(const Model& model, const Tensors& inputs) {
  return microbatch_of(model, batch_of(inputs), 0, inputs.at(0).size(0));
}

// Empty if the model has no padding mask.
std::vector<int64_t> unpadded_lengths_of(const Model& model, const Tensors& inputs) {
  const BatchSignature& signature = model.converted->signature;
  if (!signature.has_padding_mask()) {
    return {};
  }
  return signature.unpadded_lengths(all_samples_of(model, inputs));
}

Microbatch trimmed_sample_of(const Model& model, const Tensors& inputs, int64_t sample,
                             int64_t length) {
  const BatchSignature& signature = model.converted->signature;
  const std::vector<int64_t> samples(1, sample);
  return {signature.trimmed(all_samples_of(model, inputs), samples, length).inputs(), sample};
}

// The arguments are those of Trainer::export_weights().
void export_initial_weights(const Model& model, const std::string& path, int64_t max_shard_bytes,
                            const std::vector<std::string>& sources) {
  WeightsExporter exporter(model, path, max_shard_bytes);
  InputFiles inputs;
  for (const std::string& source : sources) {
    inputs.weights(source);
  }
  for (const std::filesystem::path& file : exporter.affected_files()) {
    inputs.protect_files(file);
  }
  for (const std::string& name : export_order(model)) {
    exporter.write(model.converted->tensors.at(name).value);
  }
  exporter.commit();
}

// Maps one safetensors file as map_weights does, and accepts FP8 codes and scales too.
StateDict map_fp8_file(const std::string& path) {
  const MappedFile file(path);
  const auto read = [&file](uint64_t offset, std::size_t bytes, void* destination) {
    const at::Tensor part =
        file.tensor(static_cast<int64_t>(offset), {static_cast<int64_t>(bytes)}, at::kByte);
    std::copy_n(part.const_data_ptr<uint8_t>(), bytes, static_cast<uint8_t*>(destination));
  };
  StateDict tensors;
  for (const SafetensorsEntry& entry :
       read_safetensors_header(std::filesystem::file_size(path), read, path, Fp8Codes::kAccepted)) {
    const DtypeEntry* known = find_dtype_entry(&DtypeEntry::safetensors, entry.dtype);
    const at::ScalarType fp8 = entry.dtype == "F8_E8M0" ? at::kFloat8_e8m0fnu : at::kFloat8_e4m3fn;
    const at::ScalarType dtype =
        known == nullptr ? fp8 : static_cast<at::ScalarType>(known->number);
    tensors[entry.name] = file.tensor(entry.begin, entry.shape, dtype);
  }
  return tensors;
}

// By PyTorch's names.
std::map<std::string, std::string> safetensors_dtypes() {
  std::map<std::string, std::string> codes;
  for (const DtypeEntry& dtype : kDtypeTable) {
    if (!dtype.safetensors.empty()) {
      codes.emplace(dtype.name, dtype.safetensors);
    }
  }
  return codes;
}

}  // namespace

void bind_model(py::module_& module) {
  using WithoutGil = py::call_guard<py::gil_scoped_release>;
  module.def("map_weights", &map_weights, WithoutGil());
  module.def("map_fp8_file", &map_fp8_file, WithoutGil());
  module.def("safetensors_dtypes", &safetensors_dtypes);
  module.def("copy_initial", &copy_initial, WithoutGil());
  module.def("as_operand", [](const at::Tensor& tensor, const at::Tensor& like) {
    return as_operand(tensor, like.scalar_type());
  });
  module.def("quantize_matrix", &internal::quantize_matrix, WithoutGil());
  module.def("quantized_row_bytes", [](const std::string& format, int64_t columns) {
    return internal::QuantizedFormat(format).row_bytes(columns);
  });
  py::class_<MappedFile>(module, "MappedFile")
      .def(py::init<const std::string&>())
      .def("bytes", [](const MappedFile& file, int64_t offset, const std::vector<int64_t>& shape) {
        return file.tensor(offset, shape, at::kByte);
      });
  module.def("is_mapped", &is_mapped);
  module.def("release_pages",
             [](const py::handle& tensor) { release_pages(original_tensor(tensor)); });
  module.def("release_mapped_memory", &release_mapped_memory);
  py::class_<CheckpointReader>(module, "CheckpointReader")
      .def(py::init<const std::string&>())
      .def("read", [](CheckpointReader& self, const std::string& name) { return self.read(name); });
  const py::class_<Microbatch> microbatch(module, "Microbatch");
  const py::class_<SavedForward> saved(module, "Saved");
  py::class_<Model, std::shared_ptr<Model>>(module, "Model")
      .def(py::init([](const std::string& manifest, const StateDict& tensors) {
        return converted_model(parse_json(manifest, "the converted model"), tensors);
      }))
      .def_static("for_calls", &model_of)
      .def("rebind", &rebind_tensors)
      .def("check",
           [](const Model& model, const Batch& batch) { model.converted->signature.check(batch); })
      .def(
          "microbatch",
          [](const Model& model, const Tensors& inputs, int64_t first, int64_t count) {
            return Microbatch{microbatch_of(model, batch_of(inputs), first, count).inputs(), first};
          },
          py::arg("inputs"), py::arg("first"), py::arg("count"), WithoutGil())
      .def("export_weights", &export_initial_weights, WithoutGil())
      .def("unpadded_lengths", &unpadded_lengths_of, py::arg("inputs"), WithoutGil())
      .def("trimmed_sample", &trimmed_sample_of, py::arg("inputs"), py::arg("sample"),
           py::arg("length"), WithoutGil())
      .def("forward", &run_forward, py::arg("layer"), py::arg("microbatch"), py::arg("previous"),
           py::arg("buffers"), py::arg("seed"), py::arg("step"), py::arg("device") = "cpu",
           WithoutGil())
      .def("backward", &run_backward, py::arg("layer"), py::arg("saved"), py::arg("gradients"),
           py::arg("sums") = StateDict(), WithoutGil());
}

}  // namespace millrace
