#include "millrace/launch/gpu_defaults.h"

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <optional>

#include "millrace/base/cuda.h"
#include "millrace/base/file.h"
#include "millrace/config/process_workers.h"
#include "millrace/launch/hosts.h"

namespace millrace {
namespace {

// All hosts must choose alike, so only a world on one host may judge by its GPUs. Slurm and
// Kubernetes may also show each process nothing but its own.
bool is_on_one_torchrun_host(const WorldPlace& place, const GetVariable& get) {
  const char* local = get("LOCAL_WORLD_SIZE");
  return local != nullptr && std::to_string(place.num_processes) == local;
}

bool allows_nccl(const ParallelConfig& parallel) {
  return !parallel.replicates() && parallel.link_delay_s == 0;
}

}  // namespace

int count_nccl_gpus(const RunConfig& config) {
  const bool is_possible =
      config.train.device == "cuda" && !config.emulate && std::filesystem::exists(nccl_module());
  return is_possible ? static_cast<int>(cuda_driver().gpus.size()) : 0;
}

LaunchOptions with_gpu_defaults(LaunchOptions options, const RunConfig& config, int num_gpus,
                                const GetVariable& get) {
  if (num_gpus == 0 || get(kJobVariable) != nullptr) {  // our launcher has chosen already
    return options;
  }
  const std::optional<int> workers = stated_workers(config.parallel);
  const WorldPlace place = find_world({.engine = options.backend}, get);
  int processes = place.num_processes;
  bool has_enough_gpus = true;
  if (processes > 1) {
    has_enough_gpus = processes <= num_gpus || !is_on_one_torchrun_host(place, get);
  } else if (!options.hosts.empty()) {
    processes = options.processes.value_or(
        total_slots(parse_hosts(read_file(options.hosts), options.hosts)));
  } else {
    // Batch norm needs two samples per replica.
    const int wanted =
        workers.value_or(static_cast<int>(std::min<int64_t>(num_gpus, config.train.batch / 2)));
    if (!options.processes && place.started_by.empty() && wanted > 1 && wanted <= num_gpus) {
      options.processes = wanted;
    }
    processes = options.processes.value_or(1);
    has_enough_gpus = processes <= num_gpus;
  }
  if (options.backend.empty() && place.engine != "mpi" && allows_nccl(config.parallel) &&
      processes > 1 && has_enough_gpus && workers.value_or(processes) == processes) {
    options.backend = "nccl";
  }
  return options;
}

LaunchOptions with_gpu_defaults(const LaunchOptions& options, const RunConfig& config) {
  return with_gpu_defaults(options, config, count_nccl_gpus(config), std::getenv);
}

WorldPlace find_run_world(const std::string& backend, const RunConfig& config) {
  if (config.train.device.starts_with("cuda")) {
    load_torch_cuda();  // compute_device() reports a failure
  }
  const LaunchOptions options = with_gpu_defaults({.processes = 1, .backend = backend}, config);
  return find_world({.engine = options.backend}, std::getenv);
}

}  // namespace millrace
