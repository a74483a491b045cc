// Host memory for the tensors of checkpoints that are written in the background. Page faults take
// several times as long as the copying, so it is one mapping of huge pages that serves one save
// after another. A forked process, such as a DataLoader's worker, does not inherit it. For one
// thread at a time.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>

namespace millrace {

class HostCopies {
 public:
  // The capacity that a tensor of this size takes.
  static int64_t padded(int64_t bytes) { return (bytes + 63) / 64 * 64; }

  HostCopies() = default;
  ~HostCopies() { release(); }
  HostCopies(const HostCopies&) = delete;
  HostCopies& operator=(const HostCopies&) = delete;

  // Makes room for copies of this total size. False if the system refuses the memory.
  bool reserve(int64_t bytes);
  // A contiguous copy of a tensor on any device. reserve(), clear() and release() invalidate it.
  at::Tensor add(const at::Tensor& tensor);
  // Keeps the pages, but lets the system take them if it runs short of memory.
  void clear();
  void release();

  int64_t capacity_bytes() const { return static_cast<int64_t>(capacity_bytes_); }

 private:
  std::size_t capacity_bytes_ = 0;
  std::size_t used_bytes_ = 0;
  char* memory_ = nullptr;
};

}  // namespace millrace
