#include "millrace/checkpoint/replica_state.h"

#include <ATen/ops/equal.h>
#include <fmt/format.h>

#include <filesystem>
#include <map>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/exchange/kept_memory.h"
#include "millrace/rule/rule.h"
#include "millrace/checkpoint/safetensors.h"

namespace millrace {
namespace {

constexpr const char* kDescription = "replicas.json";
constexpr const char* kPayload = "replicas.safetensors";
constexpr const char* kWeights = "weights";
constexpr const char* kUpdates = "updates";
constexpr const char* kRule = "rule/";

std::string path_of(const std::string& folder, const char* file) {
  return (std::filesystem::path(folder) / file).string();
}

std::string prefix_of(int stage, int replica, int part) {
  return fmt::format("stage{}.replica{}.part{}/", stage, replica, part);
}

// What is not the rule's of one replica: a name and the memory that the session works on.
std::vector<std::pair<std::string, at::Tensor>> own_tensors(HeldStage& held) {
  std::vector<std::pair<std::string, at::Tensor>> own = {{kWeights, held.versions.newest()}};
  for (const OptimizerBuffer& buffer : held.optimizer->state()) {
    own.emplace_back(buffer.name, buffer.tensor);
  }
  if (held.optimizer->updates().defined()) {
    own.emplace_back(kUpdates, held.optimizer->updates());
  }
  return own;
}

}  // namespace

Value Session::replica_layout() const {
  const Plan& plan = setup_.plan;
  Value layout = Value::map();
  layout.set("rule", Value::of(plan.rule));
  layout.set("options", settle_rule(find_rule(plan.rule), plan.rule_options).values());
  layout.set("parts", Value::of(plan.split_parts));
  Value& stages = layout.set("stages", Value::list());
  for (const PlanStage& stage : plan.stages) {
    Value layers = Value::list();
    for (const std::string& layer : stage.layers) {
      layers.push(Value::of(layer));
    }
    Value ranks = Value::list();
    Value processes = Value::list();
    for (const int rank : stage.ranks) {
      ranks.push(Value::of(rank));
      processes.push(Value::of(world_->process_of(rank)));
    }
    Value one = Value::map();
    one.set("layers", std::move(layers));
    one.set("ranks", std::move(ranks));
    one.set("processes", std::move(processes));
    stages.push(std::move(one));
  }
  return layout;
}

// Replicas with an exchange that are here.
void Session::visit_replicas(const std::function<void(const std::string& prefix, int rank,
                                                      int stage, HeldStage& held)>& visit) {
  for (int stage = 0; stage < setup_.plan.num_stages(); ++stage) {
    for (int replica = 0; replica < num_replicas(stage); ++replica) {
      for (int part = 0; part < setup_.plan.split_parts; ++part) {
        const int rank = rank_of(stage, replica, part);
        if (is_here(rank) && held(stage, replica, part).exchange != nullptr) {
          visit(prefix_of(stage, replica, part), rank, stage, held(stage, replica, part));
        }
      }
    }
  }
}

ReplicaState Session::replica_state() {
  const std::map<std::pair<int, int>, at::Tensor> settled = settle();
  std::vector<std::vector<NamedTensor>> parts(1);
  std::vector<NamedTensor>& own = parts.front();
  visit_replicas([&](const std::string& prefix, int rank, int stage, HeldStage& held) {
    const auto agreed = settled.find({rank, stage});
    for (const auto& [name, tensor] : own_tensors(held)) {
      // Weights that all agree on, and what is equal on all, are in the checkpoint already.
      const bool differs = name == kWeights
                               ? agreed != settled.end() && !at::equal(agreed->second, tensor)
                               : held.exchange->traits().own_steps && held.replica != 0;
      if (differs) {
        own.push_back({prefix + name, "", tensor});
      }
    }
    SavingMemory memory;
    held.exchange->keep(held.versions.newest(), memory);
    for (auto& [name, tensor] : memory.take()) {
      own.push_back({fmt::format("{}{}{}", prefix, kRule, name), "", tensor});
    }
  });
  if (world_->spans_processes()) {
    std::vector<std::string> lines;
    for (const NamedTensor& tensor : own) {
      lines.push_back(fmt::format("0\t{}\t", tensor.name));
    }
    gather_state(parts, join(lines, "\n"));
  }
  return {replica_layout(), std::move(own)};
}

bool Session::load_replicas(const ReplicaState& state) {
  if (to_json(state.layout, -1) != to_json(replica_layout(), -1)) {
    return false;
  }
  std::map<std::string, at::Tensor> saved;
  for (const NamedTensor& tensor : state.tensors) {
    saved[tensor.name] = tensor.tensor;
  }
  visit_replicas([&](const std::string& prefix, int /*rank*/, int /*stage*/, HeldStage& held) {
    for (const auto& [name, tensor] : own_tensors(held)) {
      const auto found = saved.find(prefix + name);
      if (found == saved.end()) {
        continue;
      }
      if (!found->second.sizes().equals(tensor.sizes()) ||
          found->second.scalar_type() != tensor.scalar_type()) {
        throw Error(
            ErrorCode::kBadFile,
            fmt::format(
                "{} has a different shape or dtype than in this run; use another checkpoint",
                prefix + name))
            .in_file(kPayload);
      }
      tensor.copy_(found->second);
    }
    KeptTensors kept;
    const std::string rule = prefix + kRule;
    for (auto found = saved.lower_bound(rule);
         found != saved.end() && found->first.starts_with(rule); ++found) {
      kept[found->first.substr(rule.size())] = found->second;
    }
    LoadingMemory memory(std::move(kept));
    held.exchange->keep(held.versions.newest(), memory);
  });
  return true;
}

void write_replica_state(const std::string& folder, const ReplicaState& state) {
  Value root = Value::map();
  root.set("artifact", Value::of("replicas"));
  root.set("version", Value::of(1));
  root.set("layout", state.layout);
  Value& tensors = root.set("tensors", Value::list());
  for (const NamedTensor& item : state.tensors) {
    const at::Tensor tensor = item.tensor.contiguous();
    Value one = Value::map();
    one.set("name", Value::of(item.name));
    one.set("crc32", Value::of(static_cast<int64_t>(crc32_of(tensor.data_ptr(), tensor.nbytes()))));
    tensors.push(std::move(one));
  }
  write_file_atomically(path_of(folder, kPayload), encode_safetensors(state.tensors));
  write_file_atomically(path_of(folder, kDescription), to_json(root) + "\n");
}

std::optional<ReplicaState> read_replica_state(const std::string& folder) {
  std::error_code failed;
  const std::string description = path_of(folder, kDescription);
  const std::string payload = path_of(folder, kPayload);
  if (!std::filesystem::exists(description, failed)) {
    if (failed) {
      throw Error(ErrorCode::kBadFile, "cannot be accessed: " + failed.message())
          .in_file(description);
    }
    return std::nullopt;
  }
  const Document document = read_document(description);
  Reader reader(document);
  expect_artifact(reader, "replicas", 1);
  ReplicaState state;
  const Value* layout = reader.raw("layout");
  if (layout == nullptr) {
    throw reader.error("layout", "expected an object, found nothing");
  }
  state.layout = *layout;
  state.tensors = decode_safetensors(read_file(payload), payload);
  std::size_t number = 0;
  for (Reader& item : reader.objects("tensors")) {
    const std::string name = item.text("name");
    const int64_t crc32 = item.count("crc32", 0);
    item.finish();
    if (number >= state.tensors.size() || state.tensors[number].name != name ||
        crc32_of(state.tensors[number].tensor.data_ptr(), state.tensors[number].tensor.nbytes()) !=
            crc32) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("expected tensor {} with checksum {:08x} at index {}; the file is "
                              "damaged, use another checkpoint",
                              name, crc32, number))
          .in_file(payload);
    }
    ++number;
  }
  reader.finish();
  if (number != state.tensors.size()) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("holds {} tensors, but {} names {}; use another checkpoint",
                            state.tensors.size(), kDescription, number))
        .in_file(payload);
  }
  return state;
}

}  // namespace millrace
