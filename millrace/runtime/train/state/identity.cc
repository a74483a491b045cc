#include "millrace/runtime/train/state/identity.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstdlib>
#include <exception>
#include <filesystem>
#include <fstream>
#include <map>
#include <optional>

#include "millrace/base/file.h"
#include "millrace/base/host_name.h"
#include "millrace/base/text.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/data/description.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/checkpoint/resume.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

using IdentityValues = std::map<std::string, std::string>;

constexpr int64_t kDigestSamples = 16;
constexpr int64_t kDigestBlockBytes = 1 << 16;

// `options`: "depth=8 width=256".
void add_defaults(const std::string& table, const std::string& options, IdentityValues& values) {
  for (const std::string& option : split(options, ' ')) {
    const std::size_t equals = option.find('=');
    if (equals != std::string::npos) {
      const std::string text = option.substr(equals + 1);
      char* end = nullptr;
      const double number = std::strtod(text.c_str(), &end);
      const bool is_float = text.find_first_of(".e") != std::string::npos && *end == '\0';
      values.try_emplace(fmt::format("{}.{}", table, option.substr(0, equals)),
                         is_float ? setting_text(Value::of(number)) : text);
    }
  }
}

// Calls `read` with the offsets and sizes of evenly spaced blocks; a small range is covered whole.
template <typename Read>
void visit_blocks(int64_t bytes, const Read& read) {
  const int64_t stride = std::max(kDigestBlockBytes, bytes / kDigestSamples);
  for (int64_t offset = 0; offset < bytes; offset += stride) {
    read(offset, static_cast<std::size_t>(std::min(kDigestBlockBytes, bytes - offset)));
  }
}

uint32_t add_tensor(const at::Tensor& tensor, uint32_t sum) {
  if (tensor.defined()) {
    const at::Tensor dense = tensor.contiguous();
    visit_blocks(static_cast<int64_t>(dense.nbytes()), [&](int64_t offset, std::size_t bytes) {
      sum = crc32_of(static_cast<const char*>(dense.const_data_ptr()) + offset, bytes, sum);
    });
  }
  return sum;
}

void add_file(const char* key, const std::string& path, IdentityValues& values) {
  std::error_code failed;
  const auto size = static_cast<int64_t>(std::filesystem::file_size(path, failed));
  if (failed) {
    return;  // a method's name, or a missing file that its reader reports
  }
  std::ifstream file(path, std::ios::binary);
  uint32_t sum = 0;
  visit_blocks(size, [&](int64_t offset, std::size_t bytes) {
    std::string block(bytes, '\0');
    file.seekg(offset).read(block.data(), std::ssize(block));
    sum = crc32_of(block.data(), bytes, sum);
  });
  values[fmt::format("files.{}", key)] = fmt::format("{} with digest {:08x}", in_quotes(path), sum);
}

// Nothing if a sample cannot be read, which training reports better.
std::optional<uint32_t> sampled_digest(const Dataset& data) {
  uint32_t sum = 0;
  const int64_t count = std::min(kDigestSamples, data.size());
  try {
    for (int64_t i = 0; i < count; ++i) {
      const int64_t index = i * (data.size() / count);
      for (const at::Tensor& tensor : tensors_of(data.get(&index, 1, at::kFloat))) {
        sum = add_tensor(tensor, sum);
      }
    }
  } catch (const std::exception&) {
    return std::nullopt;
  }
  return sum;
}

void add_data(const char* key, const Dataset* data, IdentityValues& values) {
  if (data == nullptr) {
    return;
  }
  std::string digest = data->fingerprint();
  if (digest.empty()) {
    const std::optional<uint32_t> sum = sampled_digest(*data);
    // A data set may augment at random in get().
    digest = sum && sum == sampled_digest(*data) ? fmt::format("{:08x}", *sum) : "unknown";
  }
  values[key] = fmt::format("{} samples with digest {}", data->size(), digest);
}

std::vector<std::string> class_names_of(const Dataset& data) {
  std::vector<std::string> names;
  bool named = false;
  constexpr int64_t kMostClasses = 1'000'000;
  for (int64_t i = 0; data.num_classes() <= kMostClasses && i < data.num_classes(); ++i) {
    named = names.emplace_back(data.class_name(i)) != std::to_string(i) || named;
  }
  return named ? names : std::vector<std::string>();
}

// "1 in int8, 196 in nf4": the number of matrices in each format.
std::string quantization_text(const Value& quantized) {
  std::vector<std::string> parts;
  for (const auto& [format, names] : quantized.object) {
    parts.push_back(fmt::format("{} in {}", names.array.size(), format));
  }
  return join(parts, ", ");
}

void add_model_digests(const Model& model, IdentityValues& values) {
  std::string graph;
  for (std::size_t l = 0; l < model.layers.size(); ++l) {
    graph += fmt::format("{} {} {}\n", model.layers[l]->name(), model.layers[l]->kind(),
                         fmt::join(model.inputs_of(static_cast<int>(l)), " "));
  }
  values["graph.layers"] = fmt::format("{} with digest {}", model.layers.size(), digest_of(graph));
  if (model.converted != nullptr) {
    uint32_t sum = 0;  // checkpoints do not hold them
    for (const auto& [name, tensor] : model.converted->tensors) {
      if (tensor.kind == TensorKind::kConstant && !tensor.state_names.empty()) {
        sum = add_tensor(tensor.value, sum);
        release_pages(tensor.value);
      }
    }
    values["graph.frozen_weights"] = fmt::format("digest {:08x}", sum);
    // Options such as the number of heads change no tensor's shape, only the operators' arguments.
    const Document manifest = parse_json(model.converted->manifest, "the converted model");
    if (const Value* quantized = manifest.root.find("quantized")) {
      values["model.quantize"] = quantization_text(*quantized);
    }
    std::string operators;
    for (const Value& layer : manifest.root.find("layers")->array) {
      operators += to_json(*layer.find("forward"), -1);
    }
    values["graph.operators"] = "digest " + digest_of(operators);
  }
}

}  // namespace

std::string digest_of(const std::string& text) {
  return fmt::format("{:08x}", crc32_of(text.data(), text.size()));
}

RunIdentity run_identity(const RunConfig& config, const Workload& workload) {
  RunIdentity identity;
  IdentityValues& values = identity.values;
  RunConfig stated = with_stated_defaults(config);
  stated.parallel.states_default_timeout = true;  // as earlier releases record it
  stated.parallel.encrypt = true;                 // it may change when a run resumes
  const Value settings = to_value(stated);
  for (const auto& [table, keys] : settings.object) {
    for (const auto& [key, value] : keys.object) {
      values[fmt::format("{}.{}", table, key)] = setting_text(value);
    }
  }
  if (!config.model.name.empty() && !config.emulates_model()) {
    add_defaults("model", find_model(config.model.name).options, values);
  }
  if (!config.data.name.empty()) {
    add_defaults("data", find_dataset(config.data.name).options, values);
  }
  if (config.parallel.plan_is_file()) {
    add_file("plan", config.parallel.plan, values);
  }
  if (config.parallel.cluster != "auto") {
    add_file("cluster", config.parallel.cluster, values);
  }
  if (config.parallel.schedule.find_first_of("./") != std::string::npos) {
    add_file("schedule", config.parallel.schedule, values);
  }
  add_file("init_weights", config.train.init_weights, values);
  add_model_digests(workload.model, values);
  if (!workload.streamed) {
    add_data("data.train", workload.data.train.get(), values);
    add_data("data.test", workload.data.test.get(), values);
    identity.classes = class_names_of(*workload.data.train);
    // Data that was passed in code has not been described yet.
    const std::string preprocessing = workload.preprocessing.empty()
                                          ? describe_dataset(config.data.name, *workload.data.train)
                                          : workload.preprocessing;
    if (!preprocessing.empty()) {
      values[kPreprocessingKey] = preprocessing;
    }
  }
  // Through JSON, which replaces bytes that are not UTF-8, as a checkpoint's copy has gone.
  const Document stored = parse_json(to_json(to_value(identity), -1), "identity");
  Reader reader(stored);
  return identity_from(reader);
}

void check_same_identity(World& world, const RunIdentity& identity) {
  const Document first =
      parse_json(broadcast(world, to_json(to_value(identity), -1), kPatienceS), "process 0");
  Reader reader(first);
  std::vector<std::string> parts;
  bool of_data = false;
  for (const auto& [key, theirs, own] : compare_identities(identity_from(reader), identity)) {
    parts.push_back(fmt::format("{} is {} there and {} in process 0", key, own, theirs));
    of_data = of_data || key.starts_with("data.");
  }
  for (const char* key : {"data.path", "data.labels"}) {
    if (of_data && identity.values.contains(key)) {
      parts.push_back(fmt::format("{} = {}", key, in_quotes(identity.values.at(key))));
    }
  }
  const std::string conflict =
      parts.empty()
          ? ""
          : fmt::format(
                "process {} on host {} would train another run than process 0: {}; give all hosts "
                "the same files",
                world.process(), own_host_name(), join(parts, "; "));
  for (const std::string& each : all_gather(world, conflict, kPatienceS)) {
    if (!each.empty()) {
      throw Error(ErrorCode::kInvalidArgument, each);
    }
  }
}

std::string setting_text(const Value& value) {
  if (value.kind == Value::Kind::kString) {
    return value.string;
  }
  if (value.kind == Value::Kind::kFloat) {
    return fmt::format("{}", value.number);  // 1.0 reads as the integer does
  }
  constexpr std::size_t kLongest = 80;
  const std::string text = to_json(value, -1);
  return text.size() <= kLongest ? text : "digest " + digest_of(text);
}

}  // namespace millrace
