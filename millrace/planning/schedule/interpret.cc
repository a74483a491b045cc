#include "millrace/planning/schedule/interpret.h"

#include <fmt/format.h>

#include <algorithm>
#include <span>

#include "millrace/base/error.h"

namespace millrace {
namespace {

void dispatch(const Action& action, ActionHandler& handler) {
  switch (action.kind) {
    case ActionKind::kForward:
      return handler.forward(action);
    case ActionKind::kBackward:
      return handler.backward(action);
    case ActionKind::kInputGradient:
      return handler.input_gradient(action);
    case ActionKind::kWeightGradient:
      return handler.weight_gradient(action);
    case ActionKind::kSendForward:
    case ActionKind::kSendBackward:
      return handler.send(action);
    case ActionKind::kReceiveForward:
    case ActionKind::kReceiveBackward:
      return handler.receive(action);
    case ActionKind::kReduce:
      return handler.reduce(action);
    case ActionKind::kNorm:
      return handler.norm(action);
    case ActionKind::kStep:
      return handler.step(action);
    case ActionKind::kGather:
      return handler.gather(action);
    case ActionKind::kFree:
      return handler.free(action);
    case ActionKind::kSendHaloForward:
    case ActionKind::kSendHaloBackward:
      return handler.send_halo(action);
    case ActionKind::kReceiveHaloForward:
    case ActionKind::kReceiveHaloBackward:
      return handler.receive_halo(action);
  }
  MILLRACE_CHECK(false, "action of unknown kind");
}

template <class Work>
void with_coordinates(const Action& action, int rank, const Work& work) {
  try {
    work();
  } catch (Error& error) {
    // An error that already names an action comes from elsewhere (a peer, say) and keeps its
    // coordinates.
    if (!error.action()) {
      if (!error.rank()) {
        error.at_rank(rank);
      }
      error.at_action(to_string(action));
    }
    throw;
  }
}

void run(const Action& action, int rank, ActionHandler& handler) {
  with_coordinates(action, rank, [&] { dispatch(action, handler); });
}

Action moved_to_step(Action action, int64_t step, int64_t microbatches_per_step) {
  if (action.first != kNone) {
    action.first += step * microbatches_per_step;
    action.last += step * microbatches_per_step;
  }
  if (action.version != kNone) {
    action.version += step;
  }
  return action;
}

int64_t run_repeated(const LoweredSchedule& lowered, const TransferOrder& transfers, int rank,
                     int64_t num_steps, ActionHandler& handler) {
  const ActionList& list = lowered.ranks[static_cast<std::size_t>(rank)];
  std::span<const TransferGroup> groups;
  if (!transfers.empty()) {
    groups = transfers[static_cast<std::size_t>(rank)];
  }
  ActionList receives;
  for (int64_t step = 0; step < num_steps; ++step) {
    if (!handler.enter_step(step)) {
      return step;
    }
    auto group = groups.begin();
    for (std::size_t i = 0; i < list.size(); ++i) {
      const Action action = moved_to_step(list[i], step, lowered.microbatches_per_step);
      bool is_sent = false;
      for (; group != groups.end() && group->position == i; ++group) {
        receives.clear();
        for (const std::size_t index : group->receives) {
          receives.push_back(moved_to_step(list[index], step, lowered.microbatches_per_step));
        }
        is_sent = group->sends;
        with_coordinates(is_sent ? action : receives.front(), rank,
                         [&] { handler.post(is_sent ? &action : nullptr, receives); });
      }
      if (!is_sent) {
        run(action, rank, handler);
      }
    }
  }
  return num_steps;
}

// Steps overlap here: forwards of later steps stand between the backwards of earlier ones.
// Microbatches enter in order, of a replica only its own, so the first action of step k comes after
// enter_step(k - 1) was asked.
int64_t run_overlapping(const LoweredSchedule& lowered, const SteadyState& steady, int rank,
                        int64_t num_steps, ActionHandler& handler) {
  const ActionList& list = lowered.ranks[static_cast<std::size_t>(rank)];
  int64_t entered = 0;
  int64_t limit = num_steps;
  const auto enter_through = [&](int64_t step) {
    while (entered <= step && entered < limit) {
      if (handler.enter_step(entered)) {
        ++entered;
      } else {
        limit = entered;
      }
    }
  };
  // Returns false if all of the actions were beyond the limit.
  const auto run_span = [&](std::size_t begin, std::size_t end, int64_t periods) {
    bool any = false;
    for (std::size_t i = begin; i < end; ++i) {
      const Action action = steady.advanced(list[i], periods);
      const int64_t step = action.first / lowered.microbatches_per_step;
      enter_through(step);
      if (step < limit) {
        run(action, rank, handler);
        any = true;
      }
    }
    return any;
  };
  const SteadyState::Span period = steady.periods[static_cast<std::size_t>(rank)];
  const int64_t repeats = steady.microbatches.repeats;
  run_span(0, period.end, 0);
  int64_t repeat = 1;
  while (repeat <= repeats && run_span(period.begin, period.end, repeat)) {
    ++repeat;
  }
  run_span(period.end, list.size(), repeats);
  enter_through(num_steps - 1);  // the last minibatches may have gone to other replicas
  return entered;
}

int64_t run_list(const LoweredSchedule& lowered, const SteadyState& steady,
                 const TransferOrder& transfers, int rank, int64_t num_steps,
                 ActionHandler& handler) {
  if (rank < 0 || static_cast<std::size_t>(rank) >= lowered.ranks.size()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("schedule {}: expected a rank in 0..{}, found {}", lowered.name,
                            static_cast<int64_t>(lowered.ranks.size()) - 1, rank));
  }
  if (lowered.microbatches_per_step < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("schedule {}: expected at least one microbatch per step, found {}",
                            lowered.name, lowered.microbatches_per_step));
  }
  if (!lowered.flush) {
    const int64_t period_steps = steady.microbatches.length / lowered.microbatches_per_step;
    const int64_t most_steps = lowered.num_steps + steady.microbatches.repeats * period_steps;
    if (num_steps > most_steps) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("schedule {}: asked for {} steps of a segment that was lowered for "
                              "{}; lower it for the number of steps to run",
                              lowered.name, num_steps, most_steps));
    }
  }
  if (lowered.ranks[static_cast<std::size_t>(rank)].empty()) {
    return 0;  // an idle rank enters no step
  }
  return lowered.flush ? run_repeated(lowered, transfers, rank, num_steps, handler)
                       : run_overlapping(lowered, steady, rank, num_steps, handler);
}

}  // namespace

void ActionHandler::post(const Action* sent, const ActionList& /*receives*/) {
  if (sent != nullptr) {
    send(*sent);
  }
}

void ActionHandler::send_halo(const Action& /*action*/) {
  MILLRACE_CHECK(false, "a halo send in a run without halos");
}

void ActionHandler::receive_halo(const Action& /*action*/) {
  MILLRACE_CHECK(false, "a halo receive in a run without halos");
}

int64_t interpret(const LoweredSchedule& lowered, int rank, int64_t num_steps,
                  ActionHandler& handler) {
  return run_list(lowered, plain_steady_state(lowered), {}, rank, num_steps, handler);
}

int64_t interpret(const LoweredSegment& segment, int rank, int64_t num_steps,
                  ActionHandler& handler) {
  return run_list(segment.lowered, segment.steady, segment.transfers, rank, num_steps, handler);
}

}  // namespace millrace
