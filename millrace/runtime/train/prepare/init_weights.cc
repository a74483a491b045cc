#include "millrace/runtime/train/prepare/init_weights.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>
#include <c10/util/Exception.h>
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <set>
#include <system_error>
#include <utility>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/base/text.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/checkpoint/safetensors_index.h"

namespace millrace {
namespace {

struct WantedTensor {
  std::string name;
  std::vector<std::string> keys;  // that a file may have it under
  std::vector<int64_t> shape;
  at::ScalarType dtype;
  at::Tensor constant = {};
};

std::vector<WantedTensor> wanted_tensors(const Model& model) {
  std::vector<WantedTensor> wanted;
  if (model.converted != nullptr) {
    for (const auto& [name, tensor] : model.converted->tensors) {
      if (!tensor.state_names.empty()) {
        wanted.push_back({name, tensor.state_names, tensor.value.sizes().vec(), tensor.dtype,
                          tensor.kind == TensorKind::kConstant ? tensor.value : at::Tensor()});
      }
    }
    return wanted;
  }
  for (const LayerPtr& layer : model.layers) {
    for (const ParameterSpec& parameter : layer->parameters()) {
      const std::string name = layer->tensor_name(parameter.name);
      wanted.push_back({name, {name}, parameter.shape, model.dtype()});
    }
    for (const BufferSpec& buffer : layer->buffers()) {
      const std::string name = layer->tensor_name(buffer.name);
      wanted.push_back({name,
                        {name},
                        buffer.shape,
                        buffer.initial.defined() ? buffer.initial.scalar_type() : model.dtype()});
    }
  }
  return wanted;
}

// A stored tensor, and the view of a model's tensor that it fills.
struct PublishedPart {
  std::string key;
  std::vector<int64_t> shape;
  std::vector<int64_t> strides;
  int64_t offset = 0;
};

// Returns an undefined tensor unless `saved` has all of the entry's parts, in their shapes.
// Otherwise it adds their keys to `used`.
at::Tensor join_published_parts(Reader& entry, const WantedTensor& tensor, const StateDict& saved,
                                std::set<std::string>& used) {
  std::vector<PublishedPart> parts;
  for (Reader& each : entry.objects("parts")) {
    parts.push_back({each.text("key"), each.integers("shape"), each.integers("strides"),
                     each.count("offset", 0)});
    const auto found = saved.find(parts.back().key);
    if (found == saved.end() || !found->second.sizes().equals(parts.back().shape)) {
      return {};
    }
  }
  if (parts.empty()) {
    throw entry.error("parts", "expected at least one part");
  }
  for (const PublishedPart& part : parts) {
    used.insert(part.key);
  }
  const at::Tensor& first = saved.at(parts.front().key);
  if (parts.size() == 1 && first.sizes().equals(tensor.shape) &&
      first.strides().equals(parts.front().strides)) {
    return first;  // only renamed, so it stays mapped
  }
  at::Tensor joined = at::zeros(tensor.shape, first.scalar_type());
  try {
    for (const PublishedPart& part : parts) {
      copy_initial(joined.as_strided(part.shape, part.strides, part.offset), saved.at(part.key));
    }
  } catch (const c10::Error&) {
    throw entry.error("parts", "expected views of " + in_quotes(tensor.name));
  }
  return joined;
}

// Gives tensors that are stored under the keys of the model folder's published.json their names in
// the state dict. Python has derived that file from Transformers' conversion rules.
StateDict with_state_names(StateDict saved, const std::vector<WantedTensor>& wanted,
                           const std::string& model_folder) {
  const std::filesystem::path file = std::filesystem::path(model_folder) / "published.json";
  const bool is_state_dict = std::ranges::all_of(
      wanted, [&](const WantedTensor& tensor) { return saved.contains(tensor.keys.front()); });
  std::error_code ignored;
  if (is_state_dict || model_folder.empty() || !std::filesystem::exists(file, ignored)) {
    return saved;
  }
  const Document document = read_document(file);
  StateDict renamed;
  std::set<std::string> used;
  for (Reader& entry : Reader(document).objects("tensors")) {
    const auto tensor = std::ranges::find(wanted, entry.text("name"), &WantedTensor::name);
    if (tensor == wanted.end()) {
      throw entry.error("name", "the model has no such tensor");
    }
    if (at::Tensor joined = join_published_parts(entry, *tensor, saved, used); joined.defined()) {
      renamed[tensor->keys.front()] = std::move(joined);
    }
  }
  std::erase_if(saved, [&](const auto& named) { return used.contains(named.first); });
  renamed.merge(saved);
  return renamed;
}

// Matrices stay in the file until a rank reads its part.
at::Tensor initial_value(const at::Tensor& mapped, at::ScalarType dtype) {
  if (mapped.dim() > 1 && is_mapped(mapped)) {
    return mapped;
  }
  at::Tensor copy = at::empty(mapped.sizes(), dtype);
  copy_initial(copy, mapped);
  return copy;
}

// In place, because all graphs of the model share the tensor.
void replace_constant(const WantedTensor& tensor, const at::Tensor& mapped) {
  if (is_mapped(tensor.constant)) {
    tensor.constant.set_data(initial_value(mapped, tensor.dtype));
  } else {
    copy_initial(tensor.constant, mapped);
  }
}

std::string first_names(std::vector<std::string> names) {
  constexpr std::size_t kShown = 8;
  if (const std::size_t count = names.size(); count > kShown) {
    names.resize(kShown);
    names.push_back(fmt::format("and {} more", count - kShown));
  }
  return join(names, ", ");
}

}  // namespace

std::string apply_init_weights(Workload& workload, const RunConfig& config) {
  const std::string& file = config.train.init_weights;
  const std::vector<WantedTensor> wanted = wanted_tensors(workload.model);
  const StateDict saved = with_state_names(map_weights(file), wanted, config.model.path);
  std::vector<std::string> kept;
  std::set<std::string> known;
  for (const WantedTensor& tensor : wanted) {
    known.insert(tensor.keys.begin(), tensor.keys.end());
    const auto key = std::ranges::find_if(
        tensor.keys, [&](const std::string& each) { return saved.contains(each); });
    if (key == tensor.keys.end()) {
      kept.push_back(tensor.name + " (not in the file)");
    } else if (const at::Tensor& value = saved.at(*key); !value.sizes().equals(tensor.shape)) {
      kept.push_back(tensor.name + " (another shape)");
    } else if (tensor.constant.defined()) {
      replace_constant(tensor, value);
    } else {
      workload.initial[tensor.name] = initial_value(value, tensor.dtype);
    }
  }
  std::vector<std::string> unused;
  for (const auto& [name, value] : saved) {
    if (!known.contains(name)) {
      unused.push_back(name);
    }
  }
  if (kept.size() == wanted.size()) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format("no tensor fits {}, which needs {}; the file has {}", workload.model.name,
                    first_names(kept), unused.empty() ? "no others" : first_names(unused)))
        .in_file(file)
        .at_key("train.init_weights");
  }
  std::string report = fmt::format("{} of {} tensors start from {}", wanted.size() - kept.size(),
                                   wanted.size(), file);
  if (!kept.empty()) {
    report += "; newly initialized: " + first_names(kept);
  }
  return unused.empty() ? report : report + "; ignored in the file: " + first_names(unused);
}

}  // namespace millrace
