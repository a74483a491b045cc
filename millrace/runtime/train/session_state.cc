#include "millrace/runtime/train/session_state.h"

#include <ATen/ops/from_blob.h>
#include <ATen/ops/zeros.h>

#include <algorithm>

#include "millrace/model/mapped_tensor.h"
#include "millrace/model/whole_parameter.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/runtime/checkpoint/safetensors.h"
#include "millrace/runtime/train/state/state_parts.h"

namespace millrace {
namespace {

// The part of one named tensor that a replica of a stage holds.
struct HeldTensor {
  TensorEntry whole;
  at::Tensor values;                   // flat; a view of the session's memory
  std::vector<StridedRange> ranges{};  // as in StatePiece
  int64_t place = 0;                   // within its stage, the same on all replicas and parts
  bool is_offered = false;             // whether this replica supplies it to checkpoints
  bool is_replicated = false;          // whether any equal replica could supply it
};

// `values` are the slot's elements from `first` on.
HeldTensor held_part(const Model& model, const ParameterSlot& slot, int64_t first,
                     const at::Tensor& values) {
  HeldTensor tensor{
      {slot.name, slot.layer, dtype_name(values.scalar_type()), whole_shape(model, slot)}, values};
  if (values.numel() < slot.elements || tensor.whole.shape != slot.shape) {
    tensor.ranges = ranges_in_whole(slot, {first, first + values.numel()});
  }
  return tensor;
}

// Lists the parameters of one held stage, each followed by what the optimizer keeps for it.
class ParameterLister {
 public:
  ParameterLister(const Model& model, HeldStage& held) : model_(model), held_(held) {}

  // `weights`: flat, of the whole stage; undefined: the stage's own.
  std::vector<HeldTensor> list(const at::Tensor& weights) {
    const at::Tensor own_weights = held_.sharded != nullptr ? held_.sharded->weights()
                                   : weights.defined()      ? weights
                                                            : held_.versions.newest();
    for (std::size_t s = 0; s < held_.stage.slots().size(); ++s) {
      add(held_.stage.slots()[s], "", own_weights);
      for (const OptimizerBuffer& buffer : held_.optimizer->state()) {
        add(held_.stage.slots()[s], "/" + buffer.name, buffer.tensor);
      }
      if (held_.optimizer->updates().defined()) {
        add_update_count(s);
      }
    }
    return std::move(tensors_);
  }

 private:
  void add(const ParameterSlot& slot, const std::string& suffix, const at::Tensor& buffer) {
    const int64_t place = next_place_++;
    const ShardLayout* layout = held_.sharded == nullptr ? nullptr : &held_.sharded->layout();
    const bool in_shards = layout != nullptr && slot.elements > 0;
    const ShardRange own =
        in_shards ? layout->own(slot) : ShardRange{slot.offset, slot.offset + slot.elements};
    if (slot.is_absent() || (in_shards && own.size() == 0)) {
      return;
    }
    const at::Tensor values =
        layout == nullptr ? buffer.narrow(0, own.begin, own.size()) : layout->view(buffer, own);
    HeldTensor tensor = held_part(model_, slot, own.begin - slot.offset, values);
    tensor.whole.name += suffix;
    tensor.place = place;
    tensor.is_offered = slot.is_original() && (in_shards || held_.replica == 0);
    tensor.is_replicated = slot.is_original() && layout == nullptr;
    tensors_.push_back(std::move(tensor));
  }

  // All shards of a parameter count alike. The one with its first element supplies the count.
  void add_update_count(std::size_t index) {
    const ParameterSlot& slot = held_.stage.slots()[index];
    HeldTensor tensor{{slot.name + "/updates", slot.layer, "float64", {}},
                      at::zeros({1}, at::kDouble)};
    tensor.place = next_place_++;
    if (slot.is_absent()) {
      return;
    }
    bool supplies = held_.replica == 0;
    if (held_.sharded == nullptr) {
      tensor.values = held_.optimizer->updates().narrow(0, static_cast<int64_t>(index), 1);
    } else if (slot.elements > 0) {
      const ShardLayout& layout = held_.sharded->layout();
      const auto found = std::ranges::find(layout.slots(), index);
      if (found == layout.slots().end()) {
        return;
      }
      tensor.values = held_.optimizer->updates().narrow(0, found - layout.slots().begin(), 1);
      supplies = layout.own(slot).begin == slot.offset;
    }
    tensor.is_offered =
        supplies && slot.is_original() && (!slot.is_shard() || slot.in_whole.front().begin == 0);
    tensors_.push_back(std::move(tensor));
  }

  const Model& model_;
  HeldStage& held_;
  std::vector<HeldTensor> tensors_;
  int64_t next_place_ = 0;
};

std::vector<HeldTensor> held_buffers(const HeldStage& held) {
  std::vector<HeldTensor> tensors;
  const std::vector<BufferSlot>& slots = held.stage.buffer_slots();
  for (std::size_t b = 0; b < slots.size(); ++b) {
    tensors.push_back({entry_of({slots[b].name, slots[b].layer, held.buffers[b]}),
                       held.buffers[b],
                       {},
                       static_cast<int64_t>(b),
                       held.replica == 0 && held.part == 0});
  }
  return tensors;
}

// Without zero-3, a sharded stage also keeps the weights of the other shards.
std::vector<HeldTensor> gathered_weights(const Model& model, const HeldStage& held) {
  std::vector<HeldTensor> tensors;
  if (held.sharded != nullptr && !held.sharded->shards_weights()) {
    for (const ParameterSlot& slot : held.stage.slots()) {
      const at::Tensor values = held.versions.newest().narrow(0, slot.offset, slot.elements);
      if (!slot.is_absent()) {
        tensors.push_back(held_part(model, slot, 0, values));
      }
    }
  }
  return tensors;
}

void copy_into(const HeldTensor& target, const at::Tensor& value) {
  if (!value.sizes().equals(target.whole.shape) ||
      (value.scalar_type() != target.values.scalar_type() && !is_mapped(value))) {
    throw Error(ErrorCode::kBadFile,
                "tensor " + target.whole.name + " has another shape or dtype than this model's");
  }
  if (value.is_cpu() && value.is_contiguous() &&
      value.const_data_ptr() == target.values.const_data_ptr()) {
    return;  // an alias
  }
  if (target.ranges.empty()) {
    copy_initial(target.values, value.reshape(target.values.sizes()));
    return;
  }
  copy_from_whole(target.values, target.ranges, value.contiguous());
}

// Every place where these stages hold a part of each tensor.
std::map<std::string, std::vector<HeldTensor>> places_by_name(
    const Model& model, const std::vector<HeldStage*>& stages) {
  std::map<std::string, std::vector<HeldTensor>> places;
  for (HeldStage* held : stages) {
    for (const std::vector<HeldTensor>& tensors :
         {ParameterLister(model, *held).list({}), gathered_weights(model, *held),
          held_buffers(*held)}) {
      for (const HeldTensor& tensor : tensors) {
        places[tensor.whole.name].push_back(tensor);
      }
    }
  }
  return places;
}

// The replicas that divide a stage's state: the first in each process, if they are all equal.
std::vector<int> supplying_replicas(const LocalRanks& ranks, const HeldStage& held) {
  if (ranks.setup().has_rule()) {
    const RuleTraits traits = find_rule(ranks.plan().rule).traits;
    if (!traits.equal_replicas || traits.own_steps || traits.serves) {
      return {0};
    }
  }
  std::vector<int> replicas;
  std::set<int> processes;
  for (int replica = 0; replica < ranks.num_replicas(held.index); ++replica) {
    const int rank = ranks.rank_of(held.index, replica, held.part);
    if (processes.insert(ranks.world().process_of(rank)).second) {
      replicas.push_back(replica);
    }
  }
  return replicas;
}

// Adds what `replica` supplies of these tensors.
void offer_tensors(std::vector<HeldTensor> tensors, int64_t section, int replica,
                   const std::vector<int>& suppliers, std::vector<StatePiece>& offered) {
  std::vector<StatePiece> replicated;
  for (HeldTensor& tensor : tensors) {
    const bool is_divided = tensor.is_replicated && suppliers.size() > 1;
    if (is_divided || tensor.is_offered) {
      (is_divided ? replicated : offered)
          .push_back({std::move(tensor.whole), section << 32 | tensor.place,
                      std::move(tensor.ranges), [values = tensor.values] { return values; }});
    }
  }
  if (const auto own = std::ranges::find(suppliers, replica); own != suppliers.end()) {
    for (StatePiece& piece :
         share_of_pieces(std::move(replicated), static_cast<int>(own - suppliers.begin()),
                         static_cast<int>(suppliers.size()))) {
      offered.push_back(std::move(piece));
    }
  }
}

}  // namespace

std::vector<StatePiece> SessionState::pieces(bool divides) {
  ranks_.average_buffers();
  ConsensusWeights settled = ranks_.settle();
  std::vector<StatePiece> offered;
  for (const int rank : ranks_.used()) {
    for (const int stage : ranks_.plan().stages_of_rank(rank)) {
      HeldStage& held = ranks_.worker(rank).held(stage);
      const std::vector<int> suppliers =
          divides ? supplying_replicas(ranks_, held) : std::vector<int>{0};
      offer_tensors(ParameterLister(ranks_.model(), held).list(settled[{rank, stage}]), stage,
                    held.replica, suppliers, offered);
      offer_tensors(held_buffers(held), ranks_.plan().num_stages() + stage, held.replica, suppliers,
                    offered);
    }
  }
  return offered;
}

std::vector<NamedTensor> SessionState::gather() {
  std::vector<NamedTensor> tensors;
  StateTransfer(ranks_.world(), pieces())
      .run([this](const std::string& /*name*/) { return ranks_.world().leads(); },
           [&](const TensorEntry& entry, const at::Tensor& tensor) {
             tensors.push_back({entry.name, entry.layer, tensor});
           });
  return tensors;
}

std::vector<NamedTensor> SessionState::gather_everywhere(const std::set<std::string>& names) {
  std::vector<NamedTensor> tensors;
  StateTransfer(ranks_.world(), pieces())
      .run([&](const std::string& name) { return names.empty() || names.contains(name); },
           [&](const TensorEntry& entry, const at::Tensor& tensor) {
             tensors.push_back({entry.name, entry.layer, tensor});
           });
  return tensors;
}

TensorLoaders SessionState::loaders() {
  TensorLoaders all;
  for (auto& entry : places_by_name(ranks_.model(), ranks_.held_stages())) {
    all[entry.first] = [places = std::move(entry.second)](const at::Tensor& value) {
      for (const HeldTensor& place : places) {
        copy_into(place, value);
      }
    };
  }
  return all;
}

std::map<std::string, std::vector<StridedRange>> SessionState::held_ranges() {
  std::map<std::string, std::vector<StridedRange>> all;
  for (const auto& [name, places] : places_by_name(ranks_.model(), ranks_.held_stages())) {
    if (std::ranges::none_of(places,
                             [](const HeldTensor& place) { return place.ranges.empty(); })) {
      std::vector<StridedRange>& ranges = all[name];
      for (const HeldTensor& place : places) {
        ranges.insert(ranges.end(), place.ranges.begin(), place.ranges.end());
      }
    }
  }
  return all;
}

std::size_t SessionState::load(const StateDict& values) {
  std::vector<TensorEntry> entries;
  for (const auto& [name, value] : values) {
    entries.emplace_back().name = name;
  }
  keep_optimizer_state(entries);
  std::size_t found = 0;
  for (const auto& [name, loader] : loaders()) {
    if (const auto value = values.find(name); value != values.end()) {
      loader(value->second);
      ++found;
    }
  }
  return found;
}

void SessionState::keep_optimizer_state(const std::vector<TensorEntry>& tensors) {
  for (const std::string& name : optimizer_state(ranks_.setup().train).omitted) {
    if (std::ranges::none_of(
            tensors, [&](const TensorEntry& entry) { return entry.name.ends_with("/" + name); })) {
      continue;
    }
    ranks_.run_stages([&](int /*rank*/, HeldStage& held) {
      held.optimizer->keep_state(name);
      if (held.shared_update != nullptr) {
        held.shared_update->share_state();
      }
    });
  }
}

StateDict SessionState::aliases() {
  const std::vector<HeldStage*> stages = ranks_.held_stages();
  const auto updates_in_place = [this](const HeldStage* held) {
    return held->sharded == nullptr && held->stage.store().device().is_cpu() &&
           aggregated_versions(ranks_.schedule().policy, ranks_.schedule().num_stages,
                               held->index) == 1;
  };
  if (ranks_.world().spans_processes() || !ranks_.schedule().flush || ranks_.setup().has_rule() ||
      !std::ranges::all_of(stages, updates_in_place)) {
    return {};
  }
  auto all = places_by_name(ranks_.model(), stages);
  for (const HeldStage* held : stages) {
    for (const BufferSlot& slot : held->stage.buffer_slots()) {
      if (held->replica > 0) {
        all.erase(slot.name);  // each replica has its own
      }
    }
  }
  StateDict found;
  has_aliases_ = true;
  alias_copies_.clear();
  for (const auto& [name, places] : all) {
    if (!std::ranges::all_of(places, [](const HeldTensor& place) {
          return place.ranges.empty() && place.values.is_contiguous();
        })) {
      continue;
    }
    const at::Tensor values = std::ranges::find_if(places, &HeldTensor::is_offered)->values;
    // Not a view: libraries that save a model take tensors of one storage for tied weights.
    found[name] = at::from_blob(
        values.data_ptr(), places.front().whole.shape, [values](void* /*data*/) {},
        values.options());
    for (const HeldTensor& place : places) {
      if (place.values.const_data_ptr() != values.const_data_ptr()) {
        alias_copies_.emplace_back(values, place.values);
      }
    }
  }
  return found;
}

// Writes through an alias cannot be detected.
void SessionState::spread_aliases() {
  for (const auto& [alias, copy] : alias_copies_) {
    copy.copy_(alias);
  }
}

StateDict SessionState::gradients() {
  std::vector<StatePiece> offered;
  for (const HeldStage* held : ranks_.held_stages()) {
    for (const ParameterSlot& slot : held->stage.slots()) {
      if (held->replica == 0 && slot.is_original()) {
        HeldTensor tensor = held_part(ranks_.model(), slot, 0,
                                      held->gradient.narrow(0, slot.offset, slot.elements));
        offered.push_back({std::move(tensor.whole), held->index, std::move(tensor.ranges),
                           [values = tensor.values] { return values; }});
      }
    }
  }
  StateDict all;
  StateTransfer(ranks_.world(), std::move(offered))
      .run(
          [this](const std::string& /*name*/) { return ranks_.world().leads(); },
          [&all](const TensorEntry& entry, const at::Tensor& tensor) { all[entry.name] = tensor; });
  return all;
}

std::function<void()> SessionState::back_up_buffers() {
  std::vector<std::pair<at::Tensor, at::Tensor>> saved;
  for (const HeldStage* held : ranks_.held_stages()) {
    for (const at::Tensor& buffer : held->buffers) {
      saved.emplace_back(
          buffer, buffer.to(at::kCPU, buffer.scalar_type(), /*non_blocking=*/false, /*copy=*/true));
    }
  }
  return [saved = std::move(saved)] {
    for (const auto& [buffer, values] : saved) {
      buffer.copy_(values);
    }
  };
}

}  // namespace millrace
