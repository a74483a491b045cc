// Copies of the training state in other processes' memory, from which the survivors of a lost
// process continue. Source: FTPipeHD (arXiv 2110.02781).
//
// A snapshot is the state after one step, cut into the shares of the processes that took it. Under
// chain replication each process keeps its own share and that of the process before it; process 0
// follows the last. Under global replication process 0 keeps all shares.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include "millrace/runtime/train/session.h"

namespace millrace {

// All methods but the last two are collective. The object outlives the worlds that it is used in.
class Replication {
 public:
  // Takes a snapshot. Older ones of the same kind are dropped only once all processes hold their
  // part of it, so a loss at any moment leaves a complete one. restore() calls `on_restore`
  // with it, for the state that the session does not hold.
  void replicate(Session& session, const RunPosition& position, bool global,
                 std::function<void()> on_restore);

  // Loads the newest snapshot of which the session's processes hold every share, and returns its
  // position; nothing if there is none. A share comes from the process that took it if that
  // survives, else from its chain copy. Snapshots stay until the next replicate().
  std::optional<RunPosition> restore(Session& session);

  void drop_snapshots() { snapshots_.clear(); }
  // By all processes, for all snapshots.
  int64_t bytes_sent() const { return bytes_sent_; }

 private:
  struct Snapshot {
    RunPosition position;
    LossScale loss_scale;
    bool global = false;
    int num_shares = 0;
    int own_share = 0;
    std::map<int, std::vector<StatePiece>>
        shares;  // those held here, by the process that took them
    std::function<void()> on_restore;
  };

  std::map<int64_t, Snapshot> snapshots_;  // by a number that grows and is the same everywhere
  int64_t bytes_sent_ = 0;
};

}  // namespace millrace
