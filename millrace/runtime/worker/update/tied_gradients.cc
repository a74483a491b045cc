#include "millrace/runtime/worker/update/tied_gradients.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <map>
#include <numeric>
#include <string>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/runtime/worker/worker.h"

namespace millrace {
namespace {

// A larger parameter is summed in windows of this size, which bounds the copies in flight.
constexpr int64_t kTieWindowElements = 2 << 20;

// An embedding's gradient is zero outside the rows of the batch's tokens. Windows and ZeRO's shards
// do not end with rows, so such a gradient is sent in blocks of this many elements.
int64_t sparse_block_elements(int64_t elements) { return std::gcd(elements, int64_t{64}); }

// Returns the indices and then the values of the blocks that are not zero, as bytes. Undefined
// unless that halves the message. On a GPU, counting the blocks would wait for the device.
at::Tensor pack_sparse_gradient(const at::Tensor& gradient) {
  if (!gradient.is_cpu()) {
    return {};
  }
  const at::Tensor blocks = gradient.view({-1, sparse_block_elements(gradient.numel())});
  const at::Tensor used = blocks.any(1);
  used[0].fill_(true);  // so that the message is never empty
  const at::Tensor indices = used.nonzero().view({-1});
  if (2 * (indices.nbytes() + indices.numel() * blocks[0].nbytes()) > gradient.nbytes()) {
    return {};
  }
  return at::cat(
      {indices.view(at::kByte), blocks.index_select(0, indices).view({-1}).view(at::kByte)});
}

// The `elements` of a gradient, from a message that may be packed.
at::Tensor unpack_gradient(const at::Tensor& message, int64_t elements, at::ScalarType dtype) {
  if (message.scalar_type() != at::kByte) {
    return message;
  }
  constexpr int64_t kIndexBytes = sizeof(int64_t);
  const int64_t block = sparse_block_elements(elements);
  const at::Tensor blocks = at::zeros({elements / block, block}, dtype);
  const int64_t count = message.numel() / (kIndexBytes + block * blocks.element_size());
  blocks.index_copy_(0, message.slice(0, 0, count * kIndexBytes).view(at::kLong),
                     message.slice(0, count * kIndexBytes).view(dtype).view({count, block}));
  return blocks.view({-1});
}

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
  const at::Tensor gradient = elements(held, own, all);
  const bool may_be_sparse = own.stage != ties_[tie].back().stage;  // the last is an output layer
  at::Tensor copy;  // receivers read it while we add
  const auto message = [&](ShardRange range) {
    const int64_t begin = range.begin - all.begin;
    if (may_be_sparse) {
      if (at::Tensor packed = pack_sparse_gradient(gradient.narrow(0, begin, range.size()));
          packed.defined()) {
        return packed;
      }
    }
    if (!copy.defined()) {
      copy = gradient.clone();
    }
    return copy.narrow(0, begin, range.size());
  };
  for (const Holder& other : ties_[tie]) {
    for (std::size_t r = 0; other.stage != own.stage && r < other.ranks.size(); ++r) {
      if (const ShardRange range = piece(own, member, other, r); range.size() > 0) {
        total.bytes +=
            communicator_.send(other.ranks[r], tag(tie, own, other), message(range)).bytes;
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
      if (const int64_t size = piece(other, r, own, member).size(); size > 0) {
        Transfer transfer;
        const at::Tensor message =
            communicator_.receive(other.ranks[r], tag(tie, other, own), nullptr, &transfer);
        pieces.push_back(
            on_device(unpack_gradient(message, size, gradient.scalar_type()), gradient.device()));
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
