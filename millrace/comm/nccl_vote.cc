#include "millrace/comm/nccl_vote.h"

#include <ATen/Context.h>
#include <c10/util/env.h>

#include <algorithm>
#include <filesystem>
#include <set>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

#include "millrace/base/cuda.h"
#include "millrace/comm/c10d/store.h"
#include "millrace/model/device/peer_copies.h"

namespace millrace {
namespace {

// Of the GPU that World::device_place() will choose. Empty if NCCL cannot use it.
std::string nccl_gpu_uuid(const WorldPlace& place, const WorldGeneration& world) {
  const std::vector<Gpu>& gpus = cuda_driver().gpus;
  if (gpus.empty() || !std::filesystem::exists(nccl_module())) {
    return "";
  }
  auto index = static_cast<std::size_t>(place.local_process);
  if (index == 0 && place.started_by.empty()) {  // by hand, 0 may mean "not set"
    const auto own = world.hosts.begin() + world.process;
    index = static_cast<std::size_t>(std::count(world.hosts.begin(), own, *own));
  }
  if (gpus.size() > 1 && index >= gpus.size()) {
    return "";
  }
  const Gpu& gpu = gpus[index % gpus.size()];
  // MIG instances have UUIDs of their own, but NCCL cannot connect those of one GPU.
  return gpu.name.find(" MIG ") == std::string::npos ? gpu.uuid : std::string();
}

bool first_gpus_copy_directly(int64_t count) {
  const std::vector<Gpu>& gpus = cuda_driver().gpus;
  if (gpus.empty() || std::ranges::any_of(gpus, &Gpu::is_exclusive) ||
      c10::utils::get_env("NCCL_P2P_DISABLE") == "1") {
    return true;
  }
  const auto end = static_cast<at::DeviceIndex>(std::min<std::size_t>(count, at::getNumGPUs()));
  for (at::DeviceIndex to = 1; to < end; ++to) {
    for (at::DeviceIndex from = 0; from < to; ++from) {
      if (!copies_directly({at::kCUDA, from}, {at::kCUDA, to})) {
        return false;
      }
    }
  }
  return true;
}

}  // namespace

bool all_gpus_copy_directly(const std::shared_ptr<ControlPlane>& control, double timeout_s) {
  const WorldGeneration world = control->generation();
  const auto own = world.hosts.begin() + world.process;
  const bool is_sound = std::ranges::find(world.hosts, *own) != own ||
                        first_gpus_copy_directly(std::ranges::count(world.hosts, *own));
  // A process that has found a fault counts as one without a GPU.
  return all_have_own_gpu(*group_store(control, world.number, "copies", timeout_s), world.process,
                          static_cast<int>(world.members.size()),
                          is_sound ? std::to_string(world.process) : "");
}

bool all_have_own_gpu(c10d::Store& store, int process, int num_processes, const std::string& uuid) {
  store.set(std::to_string(process), std::vector<uint8_t>(uuid.begin(), uuid.end()));
  if (process == 0) {
    std::set<std::string> gpus;
    for (int other = 0; other < num_processes; ++other) {
      const std::vector<uint8_t> bytes = store.get(std::to_string(other));
      gpus.emplace(bytes.begin(), bytes.end());
    }
    const uint8_t differ = std::ssize(gpus) == num_processes && !gpus.contains("") ? 1 : 0;
    store.set("result", std::vector<uint8_t>{differ});
  }
  return store.get("result").at(0) != 0;
}

bool agree_on_nccl(const WorldPlace& place, const std::shared_ptr<ControlPlane>& control,
                   int num_ranks, double timeout_s) {
  if (!place.prefers_nccl || control == nullptr || num_ranks != place.num_processes) {
    return false;
  }
  const WorldGeneration world = control->generation();
  return all_have_own_gpu(*group_store(control, world.number, "gpus", timeout_s), world.process,
                          static_cast<int>(world.members.size()), nccl_gpu_uuid(place, world));
}

}  // namespace millrace
