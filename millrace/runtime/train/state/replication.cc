#include "millrace/runtime/train/state/replication.h"

#include <fmt/format.h>

#include <functional>
#include <string>
#include <utility>

#include "millrace/base/heap.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/checkpoint/safetensors.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace {
namespace {

// A share that one process holds.
struct HeldShare {
  int64_t snapshot = 0;
  int share = 0;
  bool took_it = false;
  int num_shares = 0;
  RunPosition position;
  LossScale loss_scale;
};

// What the processes hold of one snapshot.
struct SnapshotHolders {
  RunPosition position;
  LossScale loss_scale;
  int num_shares = 0;
  std::map<int, int> holder_of_share{};
};

std::string share_piece_name(int share, std::size_t piece) {
  return fmt::format("{} {}", share, piece);
}

}  // namespace

void Replication::replicate(Session& session, const RunPosition& position, bool global,
                            std::function<void()> on_restore) {
  World& world = session.world();
  const int own = world.process();
  const int64_t last = snapshots_.empty() ? 0 : snapshots_.rbegin()->first;
  const int64_t number = all_reduce_max(world, last, kPatienceS) + 1;

  Snapshot snapshot{position, session.loss_scale(), global, world.num_processes(), own,
                    {},       std::move(on_restore)};
  const std::vector<StatePiece> pieces = session.state().pieces();
  const std::vector<std::string> described = all_gather(world, describe_pieces(pieces), kPatienceS);
  std::map<std::string, StatePiece*> wanted;
  for (int share = 0; share < world.num_processes(); ++share) {
    // The run cannot regroup without process 0, so its share needs no second copy.
    const bool follows = share != 0 && (share + 1) % world.num_processes() == own;
    if (global ? world.leads() : share == own || follows) {
      std::vector<StatePiece>& kept = snapshot.shares[share];
      kept = pieces_from(described[static_cast<std::size_t>(share)]);
      for (std::size_t i = 0; i < kept.size(); ++i) {
        wanted[share_piece_name(share, i)] = &kept[i];
      }
    }
  }
  std::vector<StatePiece> offered;  // each piece as a whole tensor of its own
  for (std::size_t i = 0; i < pieces.size(); ++i) {
    offered.push_back({entry_of({share_piece_name(own, i), "", pieces[i].values()}),
                       static_cast<int64_t>(i),
                       {},
                       pieces[i].values});
  }
  StateTransfer transfer(world, std::move(offered));
  transfer.run([&](const std::string& name) { return wanted.contains(name); },
               [&](const TensorEntry& entry, const at::Tensor& tensor) {
                 wanted.at(entry.name)->values = [copy = tensor.clone()] { return copy; };
               });
  bytes_sent_ += transfer.bytes_sent();

  snapshots_[number] = std::move(snapshot);
  barrier(world, kPatienceS);  // the commit
  std::erase_if(snapshots_, [&](const auto& each) {
    return each.first != number && each.second.global == global;
  });
}

std::optional<RunPosition> Replication::restore(Session& session) {
  World& world = session.world();
  std::vector<HeldShare> held;
  for (const auto& [number, snapshot] : snapshots_) {
    for (const auto& share : snapshot.shares) {
      held.push_back({number, share.first, share.first == snapshot.own_share, snapshot.num_shares,
                      snapshot.position, snapshot.loss_scale});
    }
  }
  std::map<int64_t, SnapshotHolders, std::greater<>> all;
  const std::vector<std::vector<HeldShare>> lists = all_gather(world, held, kPatienceS);
  for (int process = 0; process < world.num_processes(); ++process) {
    for (const HeldShare& each : lists[static_cast<std::size_t>(process)]) {
      SnapshotHolders& holders = all[each.snapshot];
      holders.position = each.position;
      holders.loss_scale = each.loss_scale;
      holders.num_shares = each.num_shares;
      if (each.took_it || !holders.holder_of_share.contains(each.share)) {
        holders.holder_of_share[each.share] = process;
      }
    }
  }
  for (const auto& [number, holders] : all) {
    if (std::ssize(holders.holder_of_share) < holders.num_shares) {
      continue;
    }
    std::vector<StatePiece> offered;
    for (const auto& [share, holder] : holders.holder_of_share) {
      if (holder == world.process()) {
        const std::vector<StatePiece>& pieces = snapshots_.at(number).shares.at(share);
        offered.insert(offered.end(), pieces.begin(), pieces.end());
      }
    }
    const TransientMemory transient;
    load_pieces(session, std::move(offered));
    session.set_loss_scale(holders.loss_scale);
    if (const auto own = snapshots_.find(number); own != snapshots_.end()) {
      own->second.on_restore();
    }
    return holders.position;
  }
  return std::nullopt;
}

}  // namespace millrace
