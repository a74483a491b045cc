// Runs a composite operator under autograd, so that libtorch chooses its kernels and what they
// save. One thread at a time.
#pragma once

#include <functional>

#include "millrace/model/layer.h"

namespace millrace::internal {

class Tape {
 public:
  // Calls `function` with aliases of `inputs` that require gradients.
  Tape(at::TensorList inputs, const std::function<Tensors(at::TensorList)>& function);

  // Returns the function's results, detached from autograd.
  Tensors outputs() const;
  // Whether it has outputs to differentiate, and its first inputs are these views of this memory.
  bool was_recorded_on(at::TensorList inputs) const;
  // The gradients of all inputs, computed on the calling thread. Frees what was saved.
  Tensors differentiate(at::TensorList gradients);

 private:
  Tensors leaves_;
  Tensors outputs_;
};

// A host tensor without elements that owns the tape, so that a graph can save it as a value.
// A stash may drop it to free memory: the backward operator then repeats the forward one.
at::Tensor tape_as_tensor(Tape tape);
// Returns the tape that such a tensor owns. Null for any other tensor, including a copy of one.
Tape* tape_in(const at::Tensor& tensor);

}  // namespace millrace::internal
