#include "millrace/profiler/rank_memory.h"

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <cstdlib>
#include <optional>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/document.h"
#include "millrace/base/host_memory.h"
#include "millrace/base/text.h"
#include "millrace/model/device.h"

namespace millrace {
namespace {

constexpr double kMemoryExchangeS = 24 * 3600;  // heartbeats end the wait for a lost process

using PoolsOfRanks = std::vector<std::vector<MemoryPool>>;

// Nothing for the CPU, and for a device whose allocator does not report its memory.
std::optional<MemoryPool> device_pool(at::Device device) {
  auto* allocator = device.is_cpu()
                        ? nullptr
                        : dynamic_cast<c10::DeviceAllocator*>(c10::GetAllocator(device.type()));
  if (allocator == nullptr) {
    return std::nullopt;
  }
  // A launcher may give each process its own GPU, which all of them then call cuda:0.
  const char* visible = std::getenv("CUDA_VISIBLE_DEVICES");
  try {
    const c10::DeviceGuard guard(device);
    allocator->emptyCache();  // what an earlier session has freed counts as free
    return MemoryPool{
        .id = fmt::format("{} {} of {}", machine_id(), device.str(), visible ? visible : "all"),
        .bytes = static_cast<double>(allocator->getMemoryInfo(device.index()).first)};
  } catch (const c10::NotImplementedError&) {
    return std::nullopt;
  }
}

// `places`: the number of each local rank among the ranks of its host.
PoolsOfRanks local_pools(const std::vector<int>& places, const std::string& device) {
  const std::vector<MemoryPool> host = host_memory_pools(static_cast<int>(places.size()));
  PoolsOfRanks pools;
  for (const int place : places) {
    const std::optional<MemoryPool> own = device_pool(compute_device(device, place));
    pools.push_back(own ? std::vector{*own} : host);
  }
  return pools;
}

std::string pools_text(const std::vector<int>& ranks, const PoolsOfRanks& pools) {
  Value root = Value::map();
  Value& list = root.set("pools", Value::list());
  for (std::size_t i = 0; i < ranks.size(); ++i) {
    for (const MemoryPool& pool : pools[i]) {
      Value item = Value::map();
      item.set("rank", Value::of(ranks[i]));
      item.set("id", Value::of(pool.id));
      item.set("bytes", Value::of(pool.bytes));
      item.set("used_bytes", Value::of(pool.used_bytes));
      list.push(std::move(item));
    }
  }
  return to_json(root, -1);
}

PoolsOfRanks pools_from(const std::vector<std::string>& texts, int workers) {
  PoolsOfRanks pools(static_cast<std::size_t>(workers));
  for (const std::string& text : texts) {
    const Document document = parse_json(text, "the memory of another process");
    for (Reader& item : Reader(document).objects("pools")) {
      pools.at(static_cast<std::size_t>(item.integer("rank")))
          .push_back({item.text("id"), item.number("bytes"), item.number("used_bytes")});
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
  const std::vector<std::string> texts = world->gather(
      pools_text(world->local_ranks(), local_pools(places, device)), kMemoryExchangeS);
  const std::string text = world->broadcast(
      world->leads() ? fmt::format("{}", fmt::join(memory_shares(pools_from(texts, workers)), " "))
                     : "",
      kMemoryExchangeS);
  std::vector<double> shares;
  for (const std::string& share : split(text, ' ')) {
    shares.push_back(std::stod(share));
  }
  return shares;
}

}  // namespace millrace
