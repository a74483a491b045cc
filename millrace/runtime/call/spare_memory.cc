#include "millrace/runtime/call/spare_memory.h"

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <mutex>
#include <unordered_map>
#include <utility>

#include "millrace/base/free_memory.h"
#include "millrace/base/heap.h"
#include "millrace/base/host_memory.h"

namespace millrace {
namespace {

struct Grants {
  std::mutex mutex;
  std::unordered_map<at::Device, int64_t> bytes;
  std::unordered_map<at::Device, int64_t> peaks;  // a script may reset those of its allocator
  bool is_cached = false;  // whether the host's allocators may still hold the memory of past grants
};

// Never destroyed, because a call may outlive the static objects.
Grants& grants() {
  static auto* const kGrants = new Grants;
  return *kGrants;
}

// A device whose allocator reports nothing has no free bytes.
DeviceUse use_of(at::Device device) {
  if (device.is_cpu()) {
    return {free_memory_bytes(), anonymous_resident_bytes(), peak_resident_bytes()};
  }
  auto* allocator = dynamic_cast<c10::DeviceAllocator*>(c10::GetAllocator(device.type()));
  if (allocator == nullptr) {
    return {};
  }
  try {
    const c10::DeviceGuard guard(device);
    const auto reserved = allocator->getDeviceStats(device.index()).reserved_bytes.front();
    const std::size_t free = allocator->getMemoryInfo(device.index()).first;
    const std::lock_guard lock(grants().mutex);
    int64_t& peak = grants().peaks[device];
    peak = std::max(peak, reserved.peak);
    return {static_cast<double>(free), static_cast<double>(reserved.current),
            static_cast<double>(peak)};
  } catch (const c10::NotImplementedError&) {
    return {};
  }
}

// The script cannot reuse what the ranks' pools have cached.
void return_cached_grants() {
  std::unique_lock lock(grants().mutex);
  if (std::exchange(grants().is_cached, false)) {
    lock.unlock();
    return_freed_memory();
  }
}

}  // namespace

double spare_bytes(const DeviceUse& use, const SpareMemoryClaim& claim) {
  const double share = use.free_bytes / claim.processes;
  return (share + use.own_bytes - claim.growth * use.peak_bytes) / 2;
}

ReserveMemory reserve_within(at::Device device, double limit) {
  return [device, limit](int64_t bytes) -> MemoryGrant {
    const std::lock_guard lock(grants().mutex);
    int64_t& granted = grants().bytes[device];
    if (static_cast<double>(granted + bytes) > limit) {
      return nullptr;
    }
    granted += bytes;
    grants().is_cached |= device.is_cpu();
    return {&granted, [bytes](int64_t* total) {
              const std::lock_guard ending(grants().mutex);
              *total -= bytes;
            }};
  };
}

ReserveMemory reserve_spare_memory(at::Device device, SpareMemoryClaim claim) {
  if (claim.growth == 0) {
    return {};
  }
  claim.processes = device.is_cpu() ? claim.processes : 1;
  if (const double limit = spare_bytes(use_of(device), claim); limit > 0) {
    return reserve_within(device, limit);
  }
  return_cached_grants();
  return {};
}

}  // namespace millrace
