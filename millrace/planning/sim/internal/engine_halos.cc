// The engine's halo exchanges: one message to each replica that needs rows of the chunk.
#include <algorithm>

#include "millrace/planning/schedule/halo.h"
#include "millrace/planning/sim/internal/engine.h"

namespace millrace::internal {

// The messages of a halo action of `rank`, without the empty ones.
std::vector<Engine::HaloMessage> Engine::halo_messages(int rank, const Action& action) const {
  std::vector<HaloMessage> messages;
  if (input_.load.stages.empty() || input_.load.stages[action.stage].halo_bytes.empty()) {
    return messages;
  }
  const LoweredSchedule& lowered = input_.lowered;
  const std::vector<int>& replicas = lowered.stage_ranks[action.stage];
  const int own = lowered.replica_of(rank, action.stage);
  const bool sends = is_halo_send(action.kind);
  const bool forward = is_forward_halo(action.kind);
  for (int other = 0; other < std::ssize(replicas); ++other) {
    const int peer = replicas[other];
    const int64_t theirs = halo_peer_microbatch(lowered, action.stage, action.first, other);
    // Rows leave their owner, and gradients come back to it.
    const bool owns_rows = sends == forward;
    const int64_t microbatch = (owns_rows ? action.first : theirs) % lowered.microbatches_per_step;
    const int64_t bytes =
        input_.load.stages[action.stage].halo_bytes[microbatch].at(owns_rows ? other : own);
    if (bytes > 0) {
      // Both ends are of one stage, so the key's last member tells the direction.
      const Key key(sends ? rank : peer, sends ? peer : rank, action.stage, action.stage,
                    sends ? action.first : theirs, forward ? 1 : -1);
      messages.push_back({key, peer, bytes});
    }
  }
  return messages;
}

void Engine::send_halo(int rank) {
  const std::vector<HaloMessage> messages = halo_messages(rank, next_action(rank).action);
  const double start_s = states_[rank].clock_s;
  double now_s = start_s + input_.cluster.action_overhead_s;
  int64_t total_bytes = 0;
  for (const HaloMessage& message : messages) {
    const auto bytes = static_cast<double>(message.bytes);
    tensors_[message.key] = {.arrival_s = links_.carry(rank, message.peer, now_s, bytes),
                             .bytes = message.bytes,
                             .sent_by = states_[rank].next};
    now_s += send_s(rank, message.peer, bytes);
    total_bytes += message.bytes;
  }
  record(rank, start_s, now_s, 0, total_bytes);
  for (const HaloMessage& message : messages) {
    wake(message.peer);
  }
}

bool Engine::receive_halo(int rank) {
  const std::vector<HaloMessage> messages = halo_messages(rank, next_action(rank).action);
  const auto is_sent = [this](const HaloMessage& each) { return tensors_.contains(each.key); };
  if (!std::ranges::all_of(messages, is_sent)) {
    states_[rank].is_blocked = true;
    return false;
  }
  const double start_s = states_[rank].clock_s;
  double here_s = start_s;
  int64_t total_bytes = 0;
  for (const HaloMessage& message : messages) {
    here_s = std::max(here_s, tensors_.at(message.key).arrival_s);
    total_bytes += message.bytes;
    tensors_.erase(message.key);
  }
  record(rank, start_s, here_s + input_.cluster.action_overhead_s, here_s - start_s, total_bytes);
  return true;
}

}  // namespace millrace::internal
