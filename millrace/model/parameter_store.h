// ParameterStore: the dtype and device of a stage's state. It allocates all of it: weight versions,
// gradient sums, optimizer state, ZeRO shards, buffers, and the device's copies of constants.
//
// Copies of a store share its constants. One thread at a time may ask for those.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>

#include "millrace/core/precision.h"

namespace millrace {

class ParameterStore {
 public:
  // Implicit: a dtype stands for a store on the host.
  ParameterStore(at::ScalarType dtype = at::kFloat, at::Device device = at::kCPU,
                 Precision precision = Precision::kFull);

  at::ScalarType dtype() const { return dtype_; }
  at::Device device() const { return device_; }
  Precision precision() const { return precision_; }
  // What passes cast weights and activations to (transforms/autocast.h). The state keeps dtype().
  at::ScalarType compute_dtype() const;

  // Flat buffers.
  at::Tensor zeros(int64_t elements) const;
  at::Tensor empty(int64_t elements) const;
  // For buffers, which have a shape and a dtype of their own. Not initialized.
  at::Tensor empty(at::IntArrayRef shape, at::ScalarType dtype) const;

  // A host tensor that never changes, such as a frozen weight, as an operand of type `dtype`. A
  // device gets a copy at the first call, and keeps it until release_constants(). A tensor that is
  // already there is read in place.
  at::Tensor constant(const at::Tensor& stored, at::ScalarType dtype) const;
  // Queues the copy that constant() will return for the tensor's own dtype, without a wait. Other
  // streams may read it once this thread's stream has run.
  void queue_constant(const at::Tensor& stored) const;
  void release_constants() const;

 private:
  struct Constants;

  at::Tensor copy_on_device(const at::Tensor& stored, at::ScalarType dtype, bool waits) const;

  at::ScalarType dtype_;
  at::Device device_;
  Precision precision_;
  std::shared_ptr<Constants> constants_;  // null on the host
};

}  // namespace millrace
