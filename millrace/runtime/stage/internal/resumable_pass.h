// ResumablePass: lets Stage::skip() finish a pass that failed halfway. Under ZeRO, entering and
// leaving a layer are collective, so the other replicas wait for each call exactly once.
#pragma once

#include <utility>

#include "millrace/model/pass_parameters.h"

namespace millrace::internal {

class ResumablePass final : public PassParameters {
 public:
  explicit ResumablePass(PassParameters& parameters) : parameters_(parameters) {}

  // The pass starts again, and the calls that it has made are not passed on a second time.
  void rewind() { num_repeated_ = std::exchange(num_calls_, 0); }

  void enter(Pass pass, int layer) override {
    if (++num_calls_ > num_repeated_) {
      parameters_.enter(pass, layer);
    }
  }
  void leave(Pass pass, int layer) override {
    if (++num_calls_ > num_repeated_) {
      parameters_.leave(pass, layer);
    }
  }
  const Tensors& weights(int layer) override { return parameters_.weights(layer); }
  const Tensors& sums(int layer) override { return parameters_.sums(layer); }

 private:
  PassParameters& parameters_;
  int num_calls_ = 0;
  int num_repeated_ = 0;
};

}  // namespace millrace::internal
