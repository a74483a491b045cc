// Snapshot: the present values of tensors that others may write to. A tensor is copied only when
// libtorch next hands out a mutable pointer to its storage. Unlike with libtorch's copy-on-write,
// the tensor keeps its address, and may be in mapped or shared memory. Thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>

#include "millrace/runtime/call/program.h"

namespace millrace {

class Snapshot {
 public:
  class Entry;

  // Of the `unread` ones it takes no samples, which would load their pages.
  explicit Snapshot(const StateDict& tensors,
                    const std::set<std::string>& unread = {});  // contiguous, on the CPU
  ~Snapshot();
  Snapshot(const Snapshot&) = delete;
  Snapshot& operator=(const Snapshot&) = delete;

  // The old values of the tensors that may have changed. Throws Error(kUnsupported) if a sample of
  // a tensor's elements shows a write that bypassed libtorch.
  StateDict copies() const;

  // The size of the tensors that a snapshot would have to copy at once: those that NumPy has seen,
  // lazy clones, and all if libtorch has no hook for writes.
  static std::size_t unwatchable_bytes(const StateDict& tensors);

 private:
  std::map<std::string, std::unique_ptr<Entry>> entries_;
};

// Returns a number that stays the same while the tensor has the same memory and libtorch hands out
// no mutable pointer to it. It is 0 if that cannot be watched.
int64_t write_stamp(const at::Tensor& tensor);

// While it lives, `wait` runs before the first write to a storage whose stamp has been taken.
class WriteBarrier {
 public:
  using Wait = std::function<void(const c10::StorageImpl*)>;

  explicit WriteBarrier(Wait wait);
  ~WriteBarrier();
  WriteBarrier(const WriteBarrier&) = delete;
  WriteBarrier& operator=(const WriteBarrier&) = delete;
};

}  // namespace millrace
