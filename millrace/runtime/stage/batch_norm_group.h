// BatchNormGroup: the replicas of a stage, which exchange batch norm statistics within their
// passes.
//
// Every replica ends every pass with an empty message to the others. One that has no samples, or
// has failed, sends it early, and the others go on without it. Used from the rank's thread only.
#pragma once

#include <functional>
#include <set>
#include <string>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/core/schedule.h"
#include "millrace/model/model.h"
#include "millrace/runtime/stage/batch_norm_rounds.h"

namespace millrace {

// Whether the model has batch norm, and no other layer that mixes samples, as a user's class may.
bool can_share_statistics(const Model& model);

// Whether replicas share their statistics: under bsp with a flush, if each runs one microbatch per
// step. `batch_norm` is the key of [train]. `normalizes_parts` in the Python package must agree.
bool synchronizes_batch_norm(const Model& model, const LoweredSchedule& schedule,
                             const std::string& rule, const std::string& batch_norm = "");

class BatchNormGroup {
 public:
  // `ranks` include the communicator's, in the same order on each. Without any, passes run alone.
  // `rounds`, if given, replaces the messages, and outlives the group.
  BatchNormGroup(Communicator& communicator, std::vector<int> ranks, int stage,
                 BatchNormRounds* rounds = nullptr);

  bool is_shared() const { return !ranks_.empty(); }

  // For each pass of the stage, every replica calls one of these. Neither waits for the others to
  // end that pass. Throws what `pass` or the communicator throws.
  void run(const std::function<void()>& pass);
  void skip();
  // After the last pass: receives what is left of it.
  void drain();

 private:
  void end_pass();
  void send_to_others(const at::Tensor& tensor);
  Tensors receive_round(const at::Tensor& own);

  Communicator* communicator_;
  std::vector<int> ranks_;
  MessageTag tag_;
  BatchNormRounds* rounds_;
  std::set<int> computing_;  // other ranks whose end of the latest pass has not been received
};

}  // namespace millrace
