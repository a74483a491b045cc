#include "millrace/runtime/profiler/rank_memory.h"

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>

#include <optional>
#include <tuple>
#include <utility>

#include "millrace/base/cuda.h"
#include "millrace/base/free_memory.h"
#include "millrace/base/host_memory.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/device.h"

namespace millrace {
namespace {

constexpr double kMemoryExchangeS = 24 * 3600;  // heartbeats end the wait for a lost process

using PoolsOfRanks = std::vector<std::vector<MemoryPool>>;

bool is_integrated_gpu(at::Device device) {
  return device.is_cuda() && device.index() < std::ssize(cuda_driver().gpus) &&
         cuda_driver().gpus[device.index()].is_integrated;
}

// Nothing for the CPU, and for a device whose allocator does not report its memory.
std::optional<std::vector<MemoryPool>> device_pools(at::Device device) {
  auto* allocator = device.is_cpu()
                        ? nullptr
                        : dynamic_cast<c10::DeviceAllocator*>(c10::GetAllocator(device.type()));
  if (allocator == nullptr) {
    return std::nullopt;
  }
  try {
    const c10::DeviceGuard guard(device);
    allocator->emptyCache();  // what an earlier session has freed counts as free
    if (is_integrated_gpu(device)) {
      return free_memory_pools();  // the driver would count the file cache as taken
    }
    const auto bytes = static_cast<double>(allocator->getMemoryInfo(device.index()).first);
    return std::vector{MemoryPool{.id = device_identity(device), .bytes = bytes}};
  } catch (const c10::NotImplementedError&) {
    return std::nullopt;
  }
}

// `places`: the number of each local rank among the ranks of its host.
PoolsOfRanks local_pools(const std::vector<int>& places, const std::string& device) {
  const std::vector<MemoryPool> host = host_memory_pools(static_cast<int>(places.size()));
  PoolsOfRanks pools;
  for (const int place : places) {
    pools.push_back(device_pools(compute_device(device, place)).value_or(host));
  }
  return pools;
}

// Rank, id, bytes and used bytes.
using PoolRows = std::vector<std::tuple<int, std::string, double, double>>;

PoolRows pool_rows(const std::vector<int>& ranks, const PoolsOfRanks& pools) {
  PoolRows rows;
  for (std::size_t i = 0; i < ranks.size(); ++i) {
    for (const MemoryPool& pool : pools[i]) {
      rows.emplace_back(ranks[i], pool.id, pool.bytes, pool.used_bytes);
    }
  }
  return rows;
}

PoolsOfRanks pools_from(const std::vector<PoolRows>& of_processes, int workers) {
  PoolsOfRanks pools(static_cast<std::size_t>(workers));
  for (const PoolRows& rows : of_processes) {
    for (const auto& [rank, id, bytes, used_bytes] : rows) {
      pools.at(static_cast<std::size_t>(rank)).push_back({id, bytes, used_bytes});
    }
  }
  return pools;
}

}  // namespace

std::vector<double> measure_rank_memory(World* world, int workers, const std::string& device) {
  std::vector<int> places;
  if (world == nullptr || !world->spans_processes()) {
    for (int rank = 0; rank < workers; ++rank) {
      places.push_back(rank);
    }
    return memory_shares(local_pools(places, device));
  }
  for (const int rank : world->local_ranks()) {
    places.push_back(world->device_place(rank));
  }
  const std::vector<PoolRows> rows =
      gather(world, pool_rows(world->local_ranks(), local_pools(places, device)), kMemoryExchangeS);
  return broadcast(
      world, world->leads() ? memory_shares(pools_from(rows, workers)) : std::vector<double>(),
      kMemoryExchangeS);
}

std::optional<double> free_device_bytes(at::Device device) {
  const auto pools = device_pools(device);
  return pools ? std::optional(memory_shares({*pools}).front()) : std::nullopt;
}

std::vector<double> measure_available_memory(World& world, const std::vector<at::Device>& devices) {
  const std::vector<MemoryPool> host = free_memory_pools();
  PoolsOfRanks own;
  for (const at::Device device : devices) {
    own.push_back(device_pools(device).value_or(host));
  }
  PoolsOfRanks pools = pools_from(
      gather(world,
             pool_rows(
                 {world.local_ranks().begin(), world.local_ranks().begin() + std::ssize(devices)},
                 own),
             kMemoryExchangeS),
      world.num_ranks());
  std::erase_if(pools, [](const auto& of_rank) { return of_rank.empty(); });
  return memory_shares(pools);
}

}  // namespace millrace
