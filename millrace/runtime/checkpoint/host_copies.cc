#include "millrace/runtime/checkpoint/host_copies.h"

#include <ATen/ops/from_blob.h>
#include <sys/mman.h>

#include <algorithm>
#include <future>
#include <vector>

#include "millrace/base/cores.h"
#include "millrace/base/error.h"
#include "millrace/base/heap.h"

namespace millrace {
namespace {

// The cores are idle while training waits for the copy, and page faults scale with them.
void fault_in_parallel(char* memory, std::size_t bytes) {
  constexpr std::size_t kPageBytes = 4096;
  constexpr std::size_t kLeastShareBytes = 32 << 20;
  constexpr int kMostThreads = 8;
  const auto num_threads = static_cast<std::size_t>(std::min(num_usable_cores(), kMostThreads));
  const std::size_t share = std::max(kLeastShareBytes, bytes / num_threads + 1);
  if (share >= bytes) {
    return;
  }
  std::vector<std::future<void>> tasks;
  for (std::size_t begin = 0; begin < bytes; begin += share) {
    tasks.push_back(std::async([=] {
      unpin_thread();
      for (std::size_t at = begin; at < std::min(bytes, begin + share); at += kPageBytes) {
        memory[at] = 0;
      }
    }));
  }
}

}  // namespace

bool HostCopies::reserve(int64_t bytes) {
  const auto size = static_cast<std::size_t>(std::max<int64_t>(1, bytes));
  used_bytes_ = 0;
  if (size <= capacity_bytes_) {
    return true;
  }
  release();
  void* memory = ::mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) {
    return false;
  }
  memory_ = static_cast<char*>(memory);
  capacity_bytes_ = size;
  ::madvise(memory, size, MADV_DONTFORK);
  prefer_huge_pages(memory, size);
  fault_in_parallel(memory_, size);
  return true;
}

void HostCopies::clear() {
  used_bytes_ = 0;
  if (::madvise(memory_, capacity_bytes_, MADV_FREE) != 0) {
    release();
  }
}

void HostCopies::release() {
  if (memory_ != nullptr) {
    ::munmap(memory_, capacity_bytes_);
  }
  memory_ = nullptr;
  capacity_bytes_ = 0;
  used_bytes_ = 0;
}

at::Tensor HostCopies::add(const at::Tensor& tensor) {
  const auto bytes = static_cast<std::size_t>(padded(static_cast<int64_t>(tensor.nbytes())));
  MILLRACE_CHECK(memory_ != nullptr && used_bytes_ + bytes <= capacity_bytes_);
  at::Tensor copy = at::from_blob(memory_ + used_bytes_, tensor.sizes(),
                                  at::TensorOptions().dtype(tensor.scalar_type()));
  used_bytes_ += bytes;
  copy.copy_(tensor.detach());
  return copy;
}

}  // namespace millrace
