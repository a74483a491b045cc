// UnwrittenSums: gradient sums that count as zero, but whose memory has not been written yet. The
// first product then writes its sum instead of adding to it, which spares two passes over memory.
// A graph's operators take care of them; no other code may touch one before write_zeros().
//
// Used from one thread, for as long as the object lives.
#pragma once

#include <ATen/core/Tensor.h>

#include <unordered_map>

namespace millrace {

class UnwrittenSums {
 public:
  UnwrittenSums();
  ~UnwrittenSums();
  UnwrittenSums(const UnwrittenSums&) = delete;
  UnwrittenSums& operator=(const UnwrittenSums&) = delete;

  // Returns a sum of this shape, on the device of `like`. Only a large one on the CPU is unwritten.
  at::Tensor new_sum(const at::Tensor& like, at::ScalarType dtype);

  // For an operator that is about to add to `sum`. Returns true if it must write all of it instead.
  // If `sum` is only a part of an unwritten one, this writes the zeros.
  static bool take(const at::Tensor& sum);
  // Fills `sum` with zeros if it is unwritten.
  static void write_zeros(const at::Tensor& sum);

 private:
  UnwrittenSums* outer_;
  std::unordered_map<const c10::StorageImpl*, at::Tensor> sums_;
};

}  // namespace millrace
