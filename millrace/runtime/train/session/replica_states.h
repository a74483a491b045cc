// ReplicaStates: moves the state that replicas have of their own into and out of a session. Used
// from the session's thread, between segments.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/runtime/checkpoint/named_tensor.h"
#include "millrace/runtime/train/session/local_ranks.h"

namespace millrace {

// What replicas have beside the state that any layout can load: their own weights and optimizer
// state where these differ, what exchange rules keep (Rule::keep), and stale halo rows.
struct ReplicaState {
  // Rule and options; layers, ranks and processes of the stages: equal where it can be loaded.
  Value layout = Value::map();
  // Flat, by "stage0.replica1.part0/" and "weights", an optimizer's buffer, or "rule/" or
  // "store/" and what the rule or the halo calls it.
  std::vector<NamedTensor> tensors;
};

class ReplicaStates {
 public:
  ReplicaStates(LocalRanks& ranks, std::optional<StaleHalos> stale_halos)
      : ranks_(ranks), stale_halos_(std::move(stale_halos)) {}

  // Of the replicas in this process. Collective.
  ReplicaState save();
  Value layout() const;
  // Whether that tensor of a ReplicaState belongs to this process.
  bool holds(const std::string& name);
  // Loads the replicas here, after SessionState::load(). False, and nothing done, when the state is
  // of another rule or layout. Throws kBadFile.
  bool load(const ReplicaState& state);
  // See Worker::restart_rules(). Collective.
  void restart_rules();

 private:
  void visit_replicas(const std::function<void(const std::string& prefix, int rank, int stage,
                                               HeldStage& held)>& visit);

  LocalRanks& ranks_;
  std::optional<StaleHalos> stale_halos_;
};

}  // namespace millrace
