// Moves named tensors between processes, a few at a time, so that no process needs memory for more
// than its own share. Saving, resuming and recovery all use it.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/core/checkpoint.h"
#include "millrace/core/shard_range.h"

namespace millrace {

// All or some elements of one tensor.
struct StatePiece {
  TensorEntry whole;
  int64_t order = 0;  // tensors are transferred and listed by this
  // Of the flattened whole's elements; empty: all of them.
  std::vector<StridedRange> ranges{};
  // Those elements, on any device. Not set in a piece of another process.
  std::function<at::Tensor()> values{};
};

// Its ranges; one range if it is the whole tensor.
std::vector<StridedRange> piece_ranges(const StatePiece& piece);
int64_t piece_elements(const StatePiece& piece);

// Everything about the pieces but their values, as JSON, and back.
std::string describe_pieces(const std::vector<StatePiece>& pieces);
std::vector<StatePiece> pieces_from(const std::string& text);

// Collective: all processes construct it and call run(), between segments.
class StateTransfer {
 public:
  // Together the processes offer each element of a tensor exactly once.
  StateTransfer(World& world, std::vector<StatePiece> offered);

  // Of all processes, in order.
  std::vector<TensorEntry> entries() const;

  // Calls `take` with each tensor that `wants` accepts, in order and on the host. A host tensor
  // that this process offered whole is passed without a copy. `take` may be slow: the others wait
  // for it.
  void run(const std::function<bool(const std::string& name)>& wants,
           const std::function<void(const TensorEntry&, const at::Tensor&)>& take);

  // What run() sent between any processes.
  int64_t bytes_sent() const { return bytes_sent_; }

 private:
  struct Source {
    int process = 0;
    StatePiece piece;
    at::Tensor values{};  // while its round lasts
  };
  using Sources = std::vector<Source>;  // of one tensor

  bool is_wanted(std::size_t tensor, int process) const;
  void prepare(std::size_t tensor);
  void send(std::size_t tensor, Communicator& communicator);
  at::Tensor assemble(std::size_t tensor, Communicator& communicator);

  World& world_;
  std::vector<Sources> tensors_;
  std::vector<std::vector<uint8_t>> wanted_;  // by process: 1 or 0 for each tensor
  int64_t bytes_sent_ = 0;
};

}  // namespace millrace
