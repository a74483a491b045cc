// SessionState: a session's weights, optimizer state and buffers by name, in a form that any layout
// can load. Used from the session's thread, while no rank computes.
#pragma once

#include <cstddef>
#include <functional>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/runtime/checkpoint/named_tensor.h"
#include "millrace/runtime/train/session/local_ranks.h"
#include "millrace/runtime/train/state/state_transfer.h"

namespace millrace {

// By tensor name: what copies a whole tensor's values to all its places in this process.
using TensorLoaders = std::map<std::string, std::function<void(const at::Tensor&)>>;

class SessionState {
 public:
  explicit SessionState(LocalRanks& ranks) : ranks_(ranks) {}

  // This process's share of the state: all weights, as the replicas agree on them, and what the
  // optimizer keeps for each, then all buffers, from replica 0 of each stage. Collective; replicas
  // hold the average of their buffers afterwards. The values are views of the session's memory,
  // on its devices. With `divides`, the processes that hold equal replicas of a stage each supply
  // an equal share of its weights and optimizer state.
  std::vector<StatePiece> pieces(bool divides = false);
  // The whole state on the host in process 0, and nothing in the others. Collective.
  std::vector<NamedTensor> gather();
  // The same in every process; with `names`, only those tensors.
  std::vector<NamedTensor> gather_everywhere(const std::set<std::string>& names = {});
  // Only for the tensors of which this process holds a part. Shapes and dtypes must fit.
  TensorLoaders loaders();
  // The elements that the loaders read, for the tensors of which they read only a part.
  std::map<std::string, std::vector<StridedRange>> held_ranges();
  // Calls the loaders that have a value, and returns their number.
  std::size_t load(const StateDict& values);
  // Makes the optimizers keep the buffers that these tensors need, such as "fc.weight/velocity".
  void keep_optimizer_state(const std::vector<TensorEntry>& tensors);
  // See Trainer::aliases().
  StateDict aliases();
  bool has_aliases() const { return has_aliases_; }
  // Copies each alias to its tensor's other places, before the ranks compute.
  void spread_aliases();
  // After a segment that kept them: the mean gradients, in process 0. Collective.
  StateDict gradients();
  // Returns a function that gives the buffers here their present values again.
  std::function<void()> back_up_buffers();

 private:
  LocalRanks& ranks_;
  bool has_aliases_ = false;
  std::vector<std::pair<at::Tensor, at::Tensor>> alias_copies_;  // aliases and their other places
};

}  // namespace millrace
