// AggregationOracle: the weights that an aggregating policy leaves after each update, from its
// definition. It keeps its own history of versions and shares no arithmetic with the runtime.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <deque>
#include <string>
#include <vector>

#include "millrace/core/method_options.h"

namespace millrace {

class AggregationOracle {
 public:
  // Under any other policy it changes no weights.
  AggregationOracle(const std::string& policy, const MethodOptions& options, int num_stages);

  // The run's number, from 0, of the segment's first step.
  void start_at(int64_t step);

  // A stage's weights after the update that ends with the run's `step`. The optimizer made
  // `updated` from `before`, which is kept and must not change afterwards.
  at::Tensor after_update(int stage, int64_t step, const at::Tensor& before,
                          const at::Tensor& updated);

 private:
  struct History {
    std::deque<at::Tensor> versions;  // newest first
    int64_t next_mean_at = 0;         // steps done
  };

  int64_t interval_;
  bool vertical_;
  std::vector<History> stages_;  // empty under other policies
};

}  // namespace millrace
