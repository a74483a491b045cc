#include "millrace/planning/schedule/internal/halos.h"

#include <fmt/format.h>

#include "millrace/planning/schedule/halo.h"

namespace millrace::internal {

Halos::Halos(Check& check, const Places& places, const LoweredSchedule& lowered)
    : check_(check), places_(places), lowered_(lowered), last_pass_(check.lists.size()) {
  for (std::size_t rank = 0; rank < check.lists.size(); ++rank) {
    for (std::size_t i = 0; i < check.lists[rank].size(); ++i) {
      collect({static_cast<int32_t>(rank), static_cast<uint32_t>(i)});
    }
  }
}

void Halos::collect(Place place) {
  const Action& action = check_.at(place);
  const std::tuple key(action.kind, action.stage, action.first);
  if (is_compute(action.kind)) {
    last_pass_[static_cast<std::size_t>(place.rank)] = place;
  } else if (lowered_.halo != HaloMode::kNothing && (action.kind == ActionKind::kReceiveForward ||
                                                     action.kind == ActionKind::kSendBackward)) {
    actions_.try_emplace(key, place);
  }
  if (!is_halo(action.kind) || !check_bounds(check_, place)) {
    return;
  }
  const ActionKind pass =
      is_forward_halo(action.kind) ? ActionKind::kForward : ActionKind::kBackward;
  if (!exchanges_halo(lowered_, action.stage)) {
    check_.add(place, "its stage has no halo to exchange; remove it");
  } else if (action.first != action.last || action.version != kNone) {
    check_.add(place, "a halo action must carry one microbatch and no weight version");
  } else if (places_.at(pass, action.stage, action.first).rank != place.rank) {
    check_.add(place, fmt::format("this rank runs no {} of that microbatch", to_string(pass)));
  } else if (const auto [entry, added] = actions_.try_emplace(key, place); !added) {
    check_.add(place,
               fmt::format("already appears as action {}; expected it once", entry->second.index));
  }
}

void Halos::check() {
  for (int stage = 0; stage < check_.num_stages; ++stage) {
    if (!exchanges_halo(lowered_, stage)) {
      continue;
    }
    for (int64_t m = 0; m < check_.num_microbatches && !check_.full(); ++m) {
      check_forward(stage, m);
      check_backward(stage, m);
    }
  }
}

Place Halos::find(ActionKind kind, int stage, int64_t microbatch) const {
  const auto found = actions_.find({kind, stage, microbatch});
  return found == actions_.end() ? Place() : found->second;
}

// The pass's halo action of this kind; reports it if there is none.
Place Halos::expect(ActionKind kind, Place pass) {
  const Action& action = check_.at(pass);
  const Place place = find(kind, action.stage, action.first);
  if (!place.known()) {
    check_.add(pass,
               fmt::format("expected a {} of its microbatch; there is none", to_string(kind)));
  }
  return place;
}

// Unknown places are left out, and only those of one rank are compared.
void Halos::expect_order(const std::vector<Place>& places) {
  Place before;
  for (const Place place : places) {
    if (!place.known()) {
      continue;
    }
    if (place.rank == before.rank && place.index < before.index) {
      check_.add(place, fmt::format("expected it after {}, which is action {}",
                                    to_string(check_.at(before)), before.index));
    }
    before = place;
  }
}

// An earlier receive would give a pass this step's rows.
void Halos::expect_delayed(Place receive) {
  if (receive.known()) {
    expect_order({last_pass_[static_cast<std::size_t>(receive.rank)], receive});
  }
}

void Halos::check_forward(int stage, int64_t microbatch) {
  const Place pass = places_.at(ActionKind::kForward, stage, microbatch);
  if (!pass.known()) {
    return;
  }
  const Place message = find(ActionKind::kReceiveForward, stage, microbatch);
  const Place input =
      message.known() ? message : places_.at(ActionKind::kForward, stage - 1, microbatch);
  const Place send = expect(ActionKind::kSendHaloForward, pass);
  const Place receive = expect(ActionKind::kReceiveHaloForward, pass);
  if (delays_halo_receives(lowered_)) {
    expect_order({input, send, pass});
    expect_delayed(receive);
  } else {
    expect_order({input, send, receive, pass});
  }
}

void Halos::check_backward(int stage, int64_t microbatch) {
  const Place pass = places_.at(ActionKind::kBackward, stage, microbatch);
  if (!pass.known()) {
    return;
  }
  const Place message = find(ActionKind::kSendBackward, stage, microbatch);
  const Place user = message.known() ? message : places_.gradient(stage - 1, microbatch);
  const Place send = expect(ActionKind::kSendHaloBackward, pass);
  const Place receive = expect(ActionKind::kReceiveHaloBackward, pass);
  if (delays_halo_receives(lowered_)) {
    expect_order({pass, send, user});
    expect_delayed(receive);
  } else {
    expect_order({pass, send, receive, user});
  }
}

void Halos::add_requirements(Place place, std::vector<Place>& required) const {
  const Action& action = check_.at(place);
  if (!is_halo_receive(action.kind) || !find(action.kind, action.stage, action.first).known()) {
    return;
  }
  const ActionKind kind =
      is_forward_halo(action.kind) ? ActionKind::kSendHaloForward : ActionKind::kSendHaloBackward;
  const auto replicas = std::ssize(check_.holders[static_cast<std::size_t>(action.stage)]);
  for (int replica = 0; replica < replicas; ++replica) {
    const Place send = find(kind, action.stage,
                            halo_peer_microbatch(lowered_, action.stage, action.first, replica));
    if (send.known() && send.rank != place.rank) {
      required.push_back(send);
    }
  }
}

}  // namespace millrace::internal
