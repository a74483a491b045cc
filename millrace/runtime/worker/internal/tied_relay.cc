#include "millrace/runtime/worker/internal/tied_relay.h"

#include <ATen/ops/zeros_like.h>

#include <algorithm>
#include <set>
#include <string>
#include <tuple>

#include "millrace/base/error.h"
#include "millrace/model/device.h"

namespace millrace::internal {
namespace {

// Copies are current during a segment's first step, so no other weight has this number.
constexpr int64_t kFinalWeightMicrobatch = 0;

// The copy's stage, the owner's stage and the weight's name.
std::set<std::tuple<int, int, std::string>> ties_between_stages(const WorkerSetup& setup) {
  const auto& layers = setup.model->layers;
  std::set<std::tuple<int, int, std::string>> ties;
  for (std::size_t l = 0; l < layers.size(); ++l) {
    for (const BorrowedParameter& borrowed : layers[l]->borrowed()) {
      const auto owner = std::ranges::find(layers, borrowed.layer, &Layer::name);
      const int owner_stage = setup.stage_of_layer.at(owner - layers.begin());
      if (owner_stage != setup.stage_of_layer[l]) {
        ties.emplace(setup.stage_of_layer[l], owner_stage, (*owner)->tensor_name(borrowed.name));
      }
    }
  }
  return ties;
}

at::Tensor tied_elements(const at::Tensor& flat, const ParameterSlot& slot) {
  return flat.narrow(0, slot.offset, slot.elements);
}

}  // namespace

TiedRelay::TiedRelay(HeldStage& held, const SegmentContext& context, Communicator& communicator)
    : held_(held), context_(context), communicator_(communicator) {
  if (context.flushes() || !may_tie_stages(context.setup())) {
    return;
  }
  const std::vector<ParameterSlot>& slots = held.stage.slots();
  int32_t number = 0;
  for (const auto& [copy_stage, owner_stage, name] : ties_between_stages(context.setup())) {
    ++number;
    if (held.index != copy_stage && held.index != owner_stage) {
      continue;
    }
    const auto slot = std::ranges::find(slots, name, &ParameterSlot::name);
    MILLRACE_CHECK(slot != slots.end(), "a stage lacks a tied weight that it uses");
    if (slot->is_copy) {
      add_copy({number, owner_stage, &*slot, find_routes(owner_stage, copy_stage)});
    } else {
      owned_.push_back({number, copy_stage, &*slot, find_routes(owner_stage, copy_stage)});
    }
  }
}

void TiedRelay::add_copy(Link link) {
  auto place = static_cast<std::size_t>(link.slot - held_.stage.slots().data());
  int layer = 0;
  for (; place >= held_.gradient_views.at(layer).size(); ++layer) {
    place -= held_.gradient_views[layer].size();
  }
  copies_.push_back({.link = std::move(link), .layer = layer, .place = place});
}

// In the rank's order, with one microbatch each.
ActionList TiedRelay::passes_of(int rank, int stage, ActionKind kind) const {
  ActionList passes;
  for (const Action& action : context_.segment().schedule->lowered.ranks.at(rank)) {
    if (action.stage == stage && action.kind == kind) {
      for (int64_t m = action.first; m <= action.last; ++m) {
        passes.push_back(Action::of(kind, stage, m));
        passes.back().version = action.version;
      }
    }
  }
  return passes;
}

// A weight is sent once per version, from the second step on. No gradient waits for another step,
// because a segment may end before it.
std::vector<TiedRelay::Route> TiedRelay::find_routes(int owner_stage, int copy_stage) const {
  const LoweredSchedule& lowered = context_.segment().schedule->lowered;
  std::vector<Route> routes(
      static_cast<std::size_t>(lowered.num_steps * lowered.microbatches_per_step));
  for (const int rank : context_.setup().stage_replicas.at(owner_stage)) {
    for (const Action& pass : passes_of(rank, owner_stage, ActionKind::kForward)) {
      routes.at(pass.first) = {.owner_rank = rank, .version = pass.version};
    }
  }
  const auto share_weight = [&](const Action& a, const Action& b) {
    const Route& earlier = routes.at(a.first);
    const Route& later = routes.at(b.first);
    const int64_t step = context_.step_of(a.first);
    return step > 0 && step <= context_.step_of(b.first) &&
           earlier.owner_rank == later.owner_rank && earlier.version == later.version;
  };
  const auto share_gradient = [&](const Action& a, const Action& b) {
    return context_.step_of(a.first) == context_.step_of(b.first) &&
           routes.at(a.first).owner_rank == routes.at(b.first).owner_rank;
  };
  for (const int rank : context_.setup().stage_replicas.at(copy_stage)) {
    const ActionList forwards = passes_of(rank, copy_stage, ActionKind::kForward);
    for (std::size_t i = 0; i < forwards.size(); ++i) {
      Route& route = routes.at(forwards[i].first);
      route.copy_rank = rank;
      const bool has_weight = i > 0 && share_weight(forwards[i - 1], forwards[i]);
      route.sends_weight = !has_weight && context_.step_of(forwards[i].first) > 0;
    }
    const ActionList backwards = passes_of(rank, copy_stage, ActionKind::kBackward);
    for (std::size_t i = 0; i < backwards.size(); ++i) {
      routes.at(backwards[i].first).returns_gradient =
          i + 1 == backwards.size() || !share_gradient(backwards[i], backwards[i + 1]);
    }
  }
  return routes;
}

PassParameters& TiedRelay::before_forward(int64_t microbatch, int64_t version,
                                          PassParameters& own) {
  for (const Link& link : owned_) {
    if (const Route& route = link.routes.at(context_.list_index(microbatch)); route.sends_weight) {
      send(link, route.copy_rank, microbatch,
           tied_elements(held_.versions.flat(version), *link.slot).clone());
    }
  }
  for (Copy& copy : copies_) {
    const Route& route = copy.link.routes.at(context_.list_index(microbatch));
    if (context_.step_of(microbatch) == 0) {
      copy.received = tied_elements(held_.versions.flat(0), *copy.link.slot);
    } else if (route.sends_weight) {
      copy.received = receive(copy.link, route.owner_rank, microbatch);
    }
    copy.in_flight[microbatch] = copy.received.view(copy.link.slot->shape);
  }
  return with_copies(microbatch, own);
}

PassParameters& TiedRelay::before_backward(int64_t microbatch, PassParameters& own) {
  // Before the pass, during which the replicas may begin to reduce the gradient.
  for (const Link& link : owned_) {
    const Route& route = link.routes.at(context_.list_index(microbatch));
    if (route.returns_gradient) {
      tied_elements(held_.gradient, *link.slot).add_(receive(link, route.copy_rank, microbatch));
    }
  }
  for (Copy& copy : copies_) {
    if (!copy.gradient.defined()) {
      copy.gradient = at::zeros_like(tied_elements(held_.gradient, *copy.link.slot));
    }
    Tensors& views = sums_.try_emplace(copy.layer, own.sums(copy.layer)).first->second;
    views[copy.place] = copy.gradient.view(copy.link.slot->shape);
  }
  return with_copies(microbatch, own);
}

void TiedRelay::after_backward(int64_t microbatch) {
  weights_.clear();
  sums_.clear();
  for (Copy& copy : copies_) {
    copy.in_flight.erase(microbatch);
    const Route& route = copy.link.routes.at(context_.list_index(microbatch));
    if (route.returns_gradient) {
      send(copy.link, route.owner_rank, microbatch, std::exchange(copy.gradient, at::Tensor()));
    }
  }
}

// The owner's replicas are equal, and take turns.
void TiedRelay::end_segment() {
  const std::vector<std::vector<int>>& replicas = context_.setup().stage_replicas;
  for (const Link& link : owned_) {
    const std::vector<int>& senders = replicas.at(held_.index);
    const std::vector<int>& receivers = replicas.at(link.other_stage);
    const at::Tensor newest = tied_elements(held_.versions.newest(), *link.slot).clone();
    for (std::size_t r = 0; r < receivers.size(); ++r) {
      if (senders[r % senders.size()] == communicator_.rank()) {
        send(link, receivers[r], kFinalWeightMicrobatch, newest);
      }
    }
  }
  for (const Copy& copy : copies_) {
    const std::vector<int>& senders = replicas.at(copy.link.other_stage);
    const std::vector<int>& receivers = replicas.at(held_.index);
    const auto r = std::ranges::find(receivers, communicator_.rank()) - receivers.begin();
    tied_elements(held_.versions.newest(), *copy.link.slot)
        .copy_(receive(copy.link, senders[r % std::ssize(senders)], kFinalWeightMicrobatch));
  }
}

PassParameters& TiedRelay::with_copies(int64_t microbatch, PassParameters& own) {
  if (copies_.empty()) {
    return own;
  }
  own_ = &own;
  weights_.clear();
  for (const Copy& copy : copies_) {
    Tensors& views = weights_.try_emplace(copy.layer, own.weights(copy.layer)).first->second;
    views[copy.place] = copy.in_flight.at(microbatch);
  }
  return *this;
}

const Tensors& TiedRelay::weights(int layer) {
  return weights_.contains(layer) ? weights_.at(layer) : own_->weights(layer);
}

const Tensors& TiedRelay::sums(int layer) {
  return sums_.contains(layer) ? sums_.at(layer) : own_->sums(layer);
}

void TiedRelay::send(const Link& link, int to, int64_t microbatch, at::Tensor tensor) {
  const MessageTag tag{.kind = kTieMessage,
                       .stage = held_.index,
                       .microbatch = microbatch,
                       .tensor = link.number,
                       .to_stage = link.other_stage};
  transfer_ += communicator_.send(to, tag, std::move(tensor));
}

at::Tensor TiedRelay::receive(const Link& link, int from, int64_t microbatch) {
  const MessageTag tag{.kind = kTieMessage,
                       .stage = link.other_stage,
                       .microbatch = microbatch,
                       .tensor = link.number,
                       .to_stage = held_.index};
  Transfer transfer;
  at::Tensor tensor = communicator_.receive(from, tag, nullptr, &transfer);
  transfer_.wait_s += transfer.wait_s;
  move_to(tensor, held_.stage.store().device());
  return tensor;
}

}  // namespace millrace::internal
