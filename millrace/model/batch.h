// Batch: the samples of one step or microbatch.
#pragma once

#include <ATen/core/Tensor.h>

#include <any>
#include <cstdint>
#include <vector>

namespace millrace {

struct Batch {
  at::Tensor input;   // [B, sample_shape...] in the asked dtype; of int64 data, as it is
  at::Tensor target;  // int64 [B], or [B, T] where every position of a sequence has a class
  std::vector<at::Tensor> extra = {};  // further inputs, such as a mask: Model::extra_inputs
  // What a method's layers need beside the tensors, such as a graph's edges.
  std::any method_data = {};

  int64_t samples() const { return input.size(0); }
  // What a layer takes that is fed by the model's input: `input`, then `extra`.
  std::vector<at::Tensor> inputs() const {
    std::vector<at::Tensor> all = {input};
    all.insert(all.end(), extra.begin(), extra.end());
    return all;
  }
};

}  // namespace millrace
