// Host memory for the tensors of a checkpoint that is written in the background. It is one mapping
// of huge pages, because page faults would take longer than the copying. A forked process, such as
// a DataLoader's worker, does not inherit it. For one thread at a time.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>

namespace millrace {

class HostCopies {
 public:
  // The capacity that a tensor of this size takes.
  static int64_t padded(int64_t bytes) { return (bytes + 63) / 64 * 64; }

  explicit HostCopies(int64_t capacity_bytes);
  ~HostCopies();
  HostCopies(const HostCopies&) = delete;
  HostCopies& operator=(const HostCopies&) = delete;

  // False if the system has refused the memory.
  bool is_allocated() const { return memory_ != nullptr; }
  // A contiguous copy of a tensor on any device. It is valid while this object lives.
  at::Tensor add(const at::Tensor& tensor);

 private:
  std::size_t capacity_bytes_;
  std::size_t used_bytes_ = 0;
  char* memory_ = nullptr;
};

}  // namespace millrace
