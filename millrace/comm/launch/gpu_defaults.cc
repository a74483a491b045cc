#include "millrace/comm/launch/gpu_defaults.h"

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <optional>

#include "millrace/base/cuda.h"
#include "millrace/comm/launch/restart.h"
#include "millrace/planning/config/process_workers.h"

namespace millrace {
namespace {

// Tells the processes of our launcher that its "gloo" is only the default.
constexpr const char* kPrefersNcclVariable = "MILLRACE_PREFERS_NCCL";

bool allows_nccl(const RunConfig& config) {
  return config.train.device == "cuda" && !config.emulate && !config.parallel.replicates() &&
         config.parallel.link_delay_s == 0;
}

}  // namespace

int count_nccl_gpus(const RunConfig& config) {
  const bool is_possible =
      config.train.device == "cuda" && !config.emulate && std::filesystem::exists(nccl_module());
  return is_possible ? static_cast<int>(cuda_driver().gpus.size()) : 0;
}

LaunchOptions with_gpu_defaults(LaunchOptions options, const RunConfig& config, int num_gpus,
                                const GetVariable& get) {
  const bool may_choose = options.backend.empty() && allows_nccl(config);
  if (!options.hosts.empty()) {
    if (may_choose) {
      options.env.push_back(std::string(kPrefersNcclVariable) + "=1");
    }
    return options;
  }
  if (num_gpus == 0 || get(kJobVariable) != nullptr) {  // our launcher has chosen already
    return options;
  }
  const WorldPlace place = find_world({.engine = options.backend}, get);
  if (place.num_processes > 1) {
    return options;
  }
  const std::optional<int> workers = stated_workers(config.parallel);
  // Batch norm needs two samples per replica.
  const int wanted =
      workers.value_or(static_cast<int>(std::min<int64_t>(num_gpus, config.train.batch / 2)));
  if (!options.processes && place.started_by.empty() && wanted > 1 && wanted <= num_gpus) {
    options.processes = wanted;
  }
  const int processes = options.processes.value_or(1);
  if (may_choose && processes > 1 && processes <= num_gpus &&
      workers.value_or(processes) == processes) {
    options.backend = "nccl";
  }
  return options;
}

LaunchOptions with_gpu_defaults(const LaunchOptions& options, const RunConfig& config) {
  return with_gpu_defaults(options, config, count_nccl_gpus(config), std::getenv);
}

WorldPlace find_run_world(const std::string& backend, const RunConfig& config,
                          const GetVariable& get) {
  WorldPlace place = find_world({.engine = backend}, get);
  const bool is_default = backend.empty() && place.engine == "gloo" &&
                          (get(kJobVariable) == nullptr || get(kPrefersNcclVariable) != nullptr);
  const bool regroups =
      config.parallel.min_workers && restarts_without_launcher(place, config.parallel) > 0;
  place.prefers_nccl = is_default && allows_nccl(config) && !regroups;
  return place;
}

WorldPlace find_run_world(const std::string& backend, const RunConfig& config) {
  load_torch_for(config.train.device);
  return find_run_world(backend, config, std::getenv);
}

}  // namespace millrace
