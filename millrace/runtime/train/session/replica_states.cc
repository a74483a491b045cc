#include "millrace/runtime/train/session/replica_states.h"

#include <ATen/ops/equal.h>
#include <fmt/format.h>

#include <map>

#include "millrace/base/error.h"
#include "millrace/comm/exchange/kept_memory.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/runtime/checkpoint/checkpoint.h"

namespace millrace {
namespace {

constexpr const char* kWeights = "weights";
constexpr const char* kUpdates = "updates";
constexpr const char* kRule = "rule/";
constexpr const char* kStore = "store/";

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

// Likewise of its halo; nothing if it has none.
std::vector<std::pair<std::string, at::Tensor>> store_tensors(const HeldStage& held) {
  if (held.halo == nullptr) {
    return {};
  }
  std::vector<std::pair<std::string, at::Tensor>> all = held.halo->state();
  for (auto& entry : all) {
    entry.first.insert(0, kStore);
  }
  return all;
}

// Leaves the tensor as it is if nothing was saved under its name.
void load_saved(const std::map<std::string, at::Tensor>& saved, const std::string& name,
                const at::Tensor& tensor) {
  const auto found = saved.find(name);
  if (found == saved.end()) {
    return;
  }
  if (!found->second.sizes().equals(tensor.sizes()) ||
      found->second.scalar_type() != tensor.scalar_type()) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format("{} has a different shape or dtype than in this run; use another checkpoint",
                    name))
        .in_file(kReplicaTensorsFile);
  }
  tensor.copy_(found->second);
}

}  // namespace

Value ReplicaStates::layout() const {
  const Plan& plan = ranks_.plan();
  Value result = Value::map();
  result.set("rule", Value::of(plan.rule));
  Value options = settle_rule(find_rule(plan.rule), plan.rule_options).values();
  // An unset option must not distinguish this layout from one saved before the option existed.
  std::erase_if(options.object, [](const auto& option) { return option.second.string == "none"; });
  result.set("options", std::move(options));
  result.set("parts", Value::of(plan.split_parts));
  if (!plan.layer_splits.empty()) {
    result.set("layer_splits", layer_splits_value(plan.layer_splits));
  }
  Value& stages = result.set("stages", Value::list());
  for (const PlanStage& stage : plan.stages) {
    Value layers = Value::list();
    for (const std::string& layer : stage.layers) {
      layers.push(Value::of(layer));
    }
    Value ranks = Value::list();
    Value processes = Value::list();
    for (const int rank : stage.ranks) {
      ranks.push(Value::of(rank));
      processes.push(Value::of(ranks_.world().process_of(rank)));
    }
    Value one = Value::map();
    one.set("layers", std::move(layers));
    one.set("ranks", std::move(ranks));
    one.set("processes", std::move(processes));
    if (stage.split_parts > 0) {
      one.set("parts", Value::of(stage.split_parts));
    }
    stages.push(std::move(one));
  }
  if (stale_halos_) {
    result.set("stores", Value::of(stale_halos_->layout));
  }
  return result;
}

// Replicas with an exchange or a halo that are here.
void ReplicaStates::visit_replicas(const std::function<void(const std::string& prefix, int rank,
                                                            int stage, HeldStage& held)>& visit) {
  for (int stage = 0; stage < ranks_.plan().num_stages(); ++stage) {
    for (int replica = 0; replica < ranks_.num_replicas(stage); ++replica) {
      for (int part = 0; part < ranks_.plan().parts_of(stage); ++part) {
        const int rank = ranks_.rank_of(stage, replica, part);
        if (ranks_.is_here(rank) && (ranks_.held(stage, replica, part).exchange != nullptr ||
                                     ranks_.held(stage, replica, part).halo != nullptr)) {
          ranks_.on_stream(rank, [&] {
            visit(prefix_of(stage, replica, part), rank, stage, ranks_.held(stage, replica, part));
          });
        }
      }
    }
  }
}

ReplicaState ReplicaStates::save() {
  const ConsensusWeights settled = ranks_.settle();
  std::vector<NamedTensor> own;
  visit_replicas([&](const std::string& prefix, int rank, int stage, HeldStage& held) {
    if (stale_halos_) {
      for (const auto& [name, tensor] : store_tensors(held)) {
        own.push_back({prefix + name, "", tensor});
      }
    }
    if (held.exchange == nullptr) {
      return;
    }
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
  return {layout(), std::move(own)};
}

bool ReplicaStates::holds(const std::string& name) {
  bool found = false;
  visit_replicas([&](const std::string& prefix, int /*rank*/, int /*stage*/, HeldStage& /*held*/) {
    found = found || name.starts_with(prefix);
  });
  return found;
}

bool ReplicaStates::load(const ReplicaState& state) {
  if (to_json(state.layout, -1) != to_json(layout(), -1)) {
    return false;
  }
  std::map<std::string, at::Tensor> saved;
  for (const NamedTensor& tensor : state.tensors) {
    saved[tensor.name] = tensor.tensor;
  }
  visit_replicas([&](const std::string& prefix, int /*rank*/, int /*stage*/, HeldStage& held) {
    for (const auto& [name, tensor] : store_tensors(held)) {
      load_saved(saved, prefix + name, tensor);
    }
    if (held.exchange == nullptr) {
      return;
    }
    for (const auto& [name, tensor] : own_tensors(held)) {
      load_saved(saved, prefix + name, tensor);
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

void ReplicaStates::restart_rules() {
  ranks_.run([this](int rank) { ranks_.worker(rank).restart_rules(); });
}

}  // namespace millrace
