#include "millrace/runtime/update/tied_gradients.h"

#include <ATen/ops/cat.h>

#include <algorithm>
#include <map>
#include <string>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/runtime/worker.h"

namespace millrace {
namespace {

// A larger parameter is summed in windows of this size, which bounds the copies in flight.
constexpr int64_t kTieWindowElements = 2 << 20;

}  // namespace

bool may_tie_stages(const WorkerSetup& setup) {
  const auto borrows = [](const LayerPtr& layer) { return !layer->borrowed().empty(); };
  return setup.stage_replicas.size() > 1 && std::ranges::any_of(setup.model->layers, borrows);
}

TiedGradients::TiedGradients(const WorkerSetup& setup, Communicator& communicator)
    : communicator_(communicator) {
  if (!may_tie_stages(setup)) {
    return;
  }
  const StageSetup& own = setup.stages.front();
  std::vector<std::vector<int>> layers(setup.stage_replicas.size());
  for (std::size_t l = 0; l < setup.stage_of_layer.size(); ++l) {
    layers[static_cast<std::size_t>(setup.stage_of_layer[l])].push_back(static_cast<int>(l));
  }
  std::map<std::string, Tie> by_name;
  for (std::size_t s = 0; s < layers.size(); ++s) {
    const Stage stage(*setup.model, layers[s],
                      {own.part, std::max(1, static_cast<int>(own.parts.size()))});
    const std::vector<int>& ranks = setup.stage_replicas[s];
    const auto num_ranks = static_cast<int>(ranks.size());
    const bool sharded = own.shard != Shard::kNothing && num_ranks > 1;
    std::vector<ShardLayout> layouts;
    for (int member = 0; sharded && member < num_ranks; ++member) {
      layouts.emplace_back(stage, member, num_ranks, own.unit_bytes);
    }
    for (const ParameterSlot& slot : stage.slots()) {
      Holder holder{static_cast<int>(s), slot.offset, ranks, {}, sharded};
      for (const ShardLayout& layout : layouts) {
        const ShardRange held = layout.own(slot);
        holder.ranges.push_back({held.begin - slot.offset, held.end - slot.offset});
      }
      holder.ranges.resize(ranks.size(), {0, slot.elements});
      by_name[slot.name].push_back(std::move(holder));
    }
  }
  for (const auto& [name, tie] : by_name) {
    const int64_t size = std::ranges::max(tie.front().ranges, {}, &ShardRange::end).end;
    for (int64_t begin = 0; tie.size() > 1 && begin < size; begin += kTieWindowElements) {
      for (Holder& holder : ties_.emplace_back(tie)) {
        for (ShardRange& range : holder.ranges) {
          range = intersection(range, {begin, begin + kTieWindowElements});
        }
      }
    }
  }
}

// The elements that one replica sends to a replica of another stage. Replicas that each have the
// whole gradient take turns.
ShardRange TiedGradients::piece(const Holder& from, std::size_t sender, const Holder& to,
                                std::size_t receiver) {
  const bool sends = from.sharded || receiver % from.ranks.size() == sender;
  return sends ? intersection(from.ranges[sender], to.ranges[receiver]) : ShardRange{0, 0};
}

std::size_t TiedGradients::member_of(const Holder& holder) const {
  return static_cast<std::size_t>(std::ranges::find(holder.ranks, communicator_.rank()) -
                                  holder.ranks.begin());
}

at::Tensor TiedGradients::elements(HeldStage& held, const Holder& holder, ShardRange range) {
  return held.reduced_gradient({holder.offset + range.begin, holder.offset + range.end});
}

MessageTag TiedGradients::tag(std::size_t tie, const Holder& from, const Holder& to) const {
  return {.kind = kTieMessage,
          .stage = from.stage,
          .microbatch = num_sums_,
          .tensor = static_cast<int32_t>(tie),
          .to_stage = to.stage};
}

void TiedGradients::send(std::size_t tie, const Holder& own, HeldStage& held, Transfer& total) {
  const std::size_t member = member_of(own);
  const ShardRange all = own.ranges[member];
  if (all.size() == 0) {
    return;
  }
  const at::Tensor copy = elements(held, own, all).clone();  // receivers read it while we add
  for (const Holder& other : ties_[tie]) {
    for (std::size_t r = 0; other.stage != own.stage && r < other.ranks.size(); ++r) {
      if (const ShardRange range = piece(own, member, other, r); range.size() > 0) {
        const at::Tensor part = copy.narrow(0, range.begin - all.begin, range.size());
        total.bytes += communicator_.send(other.ranks[r], tag(tie, own, other), part).bytes;
      }
    }
  }
}

void TiedGradients::add_received(std::size_t tie, const Holder& own, HeldStage& held,
                                 Transfer& total) {
  const std::size_t member = member_of(own);
  if (own.ranges[member].size() == 0) {
    return;
  }
  const at::Tensor gradient = elements(held, own, own.ranges[member]);
  at::Tensor earlier;  // the sum over the stages before this one
  for (const Holder& other : ties_[tie]) {
    if (other.stage == own.stage) {
      if (earlier.defined()) {
        gradient.add_(earlier);
      }
      continue;
    }
    Tensors pieces;
    for (std::size_t r = 0; r < other.ranks.size(); ++r) {
      if (piece(other, r, own, member).size() > 0) {
        Transfer transfer;
        pieces.push_back(on_device(
            communicator_.receive(other.ranks[r], tag(tie, other, own), nullptr, &transfer),
            gradient.device()));
        total.wait_s += transfer.wait_s;
      }
    }
    const at::Tensor term = pieces.size() == 1 ? pieces.front() : at::cat(pieces);
    if (other.stage > own.stage) {
      gradient.add_(term);
    } else {
      earlier = earlier.defined() ? earlier.add(term) : term;
    }
  }
}

Transfer TiedGradients::sum(const std::vector<std::unique_ptr<HeldStage>>& stages) {
  Transfer total;
  // All ranks take the ties in one order, and sends never block, so no layout can deadlock.
  for (std::size_t tie = 0; tie < ties_.size(); ++tie) {
    for (const auto phase : {&TiedGradients::send, &TiedGradients::add_received}) {
      for (const std::unique_ptr<HeldStage>& held : stages) {
        const auto own = std::ranges::find(ties_[tie], held->index, &Holder::stage);
        if (own != ties_[tie].end()) {
          (this->*phase)(tie, *own, *held, total);
        }
      }
    }
  }
  ++num_sums_;
  return total;
}

}  // namespace millrace
