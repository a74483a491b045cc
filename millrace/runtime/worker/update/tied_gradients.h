// TiedGradients: adds up the gradients of a tied parameter that several stages hold, so that all
// its copies take the same update. Needs a flush; see internal/tied_relay.h otherwise.
//
// It runs after the replicas' reductions, and adds in stage order, so the copies stay bitwise equal
// for any numbers of replicas and under ZeRO. One object per rank, used from its thread.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/core/shard_range.h"
#include "millrace/runtime/worker/held_stage.h"

namespace millrace {

inline constexpr uint8_t kTieMessage = 114;

// False if no parameter can be held by several stages.
bool may_tie_stages(const WorkerSetup& setup);

class TiedGradients {
 public:
  TiedGradients(const WorkerSetup& setup, Communicator& communicator);

  // Collective over the ranks of all stages that share a parameter with one of `stages`.
  Transfer sum(const std::vector<std::unique_ptr<HeldStage>>& stages);

 private:
  // One stage's place for the parameter.
  struct Holder {
    int stage;
    int64_t offset;                  // in its flat buffer
    std::vector<int> ranks;          // its replicas, ascending
    std::vector<ShardRange> ranges;  // of the parameter, whose gradient each replica has
    bool sharded;
  };
  using Tie = std::vector<Holder>;  // in stage order

  static ShardRange piece(const Holder& from, std::size_t sender, const Holder& to,
                          std::size_t receiver);
  std::size_t member_of(const Holder& holder) const;
  static at::Tensor elements(HeldStage& held, const Holder& holder, ShardRange range);
  MessageTag tag(std::size_t tie, const Holder& from, const Holder& to) const;
  void send(std::size_t tie, const Holder& own, HeldStage& held, Transfer& total);
  void add_received(std::size_t tie, const Holder& own, HeldStage& held, Transfer& total);

  Communicator& communicator_;
  std::vector<Tie> ties_;
  int64_t num_sums_ = 0;
};

}  // namespace millrace
