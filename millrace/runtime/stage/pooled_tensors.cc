#include "millrace/runtime/stage/pooled_tensors.h"

#include <c10/core/CPUAllocator.h>

#include <mutex>
#include <utility>

namespace millrace {
namespace {

constexpr std::size_t kLeastPooledBytes = 64 << 10;

thread_local BlockPool* g_tensor_pool = nullptr;

class PoolAllocator final : public c10::Allocator {
 public:
  c10::DataPtr allocate(std::size_t bytes) override {
    if (bytes >= kLeastPooledBytes && g_tensor_pool != nullptr) {
      if (void* block = g_tensor_pool->allocate(bytes)) {
        return {block, block, &deallocate, c10::Device(c10::kCPU)};
      }
    }
    return c10::GetDefaultCPUAllocator()->allocate(bytes);
  }

  c10::DeleterFnPtr raw_deleter() const override { return &deallocate; }

  void copy_data(void* destination, const void* source, std::size_t bytes) const override {
    default_copy_data(destination, source, bytes);
  }

 private:
  static void deallocate(void* block) {
    if (!BlockPool::deallocate(block)) {
      c10::GetDefaultCPUAllocator()->raw_deallocate(block);
    }
  }
};

void install_pool_allocator() {
#ifndef __SANITIZE_ADDRESS__  // which checks only the blocks of its own allocator
  if (c10::GetCPUAllocator() == c10::GetDefaultCPUAllocator()) {
    c10::SetCPUAllocator(new PoolAllocator);  // never destroyed: storages refer to it
  }
#endif
}

}  // namespace

PooledTensors::PooledTensors(BlockPool* pool) : outer_(std::exchange(g_tensor_pool, pool)) {
  if (pool != nullptr) {
    static std::once_flag installed;
    std::call_once(installed, &install_pool_allocator);
  }
}

PooledTensors::~PooledTensors() { g_tensor_pool = outer_; }

BlockPool* pool_of_rank() {
  if (!BlockPool::is_wanted()) {
    return nullptr;
  }
  thread_local BlockPool pool;
  return &pool;
}

}  // namespace millrace
