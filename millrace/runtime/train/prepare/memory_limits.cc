#include "millrace/runtime/train/prepare/memory_limits.h"

#include <c10/util/accumulate.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/base/process_memory.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/core/world_place.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/frozen_tensors.h"
#include "millrace/planning/sim/frozen_memory.h"
#include "millrace/runtime/profiler/fixed_costs.h"
#include "millrace/runtime/profiler/rank_memory.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace::internal {

void set_memory_limits(ResolvedRun& job, World* world) {
  const ParallelConfig& parallel = job.config.parallel;
  if (parallel.memory_bytes) {
    job.cluster.set_memory({static_cast<double>(*parallel.memory_bytes)});
    return;
  }
  if (!must_fit_memory(job.config)) {
    return;
  }
  std::vector<double> bytes = measure_rank_memory(world, parallel.workers, job.config.train.device);
  // With a cluster file, plans count all frozen weights, which the measurement has subtracted.
  if (parallel.cluster != "auto" && job.config.train.device == "cpu" &&
      (world == nullptr || !world->spans_processes())) {
    const auto held = static_cast<double>(anonymous_frozen_bytes(job.model()));
    for (double& own : bytes) {
      own += held / parallel.workers;
    }
  }
  for (int rank = 0; parallel.cluster != "auto" && rank < parallel.workers; ++rank) {
    double& own = bytes[static_cast<std::size_t>(rank)];
    own = std::min(own, job.cluster.memory_of(rank));
  }
  const double least = std::ranges::min(bytes);  // for the file's unused devices
  bytes.resize(static_cast<std::size_t>(job.cluster.num_devices()), least);
  job.cluster.set_memory(std::move(bytes));
}

bool must_fit_memory(const RunConfig& config) {
  return config.parallel.memory_bytes || !config.emulates_model();
}

bool has_measured_limit(const RunConfig& config) {
  return must_fit_memory(config) && !config.parallel.memory_bytes &&
         config.parallel.cluster == "auto";
}

double resident_frozen_share(const ResolvedRun& job, World* world) {
  if (!has_measured_limit(job.config) || job.model().converted == nullptr) {
    return 0;
  }
  const bool spans = world != nullptr && world->spans_processes();
  std::vector<at::Device> devices;
  for (int rank = 0; rank < job.config.parallel.workers; ++rank) {
    if (!spans || std::ranges::count(world->local_ranks(), rank) > 0) {
      devices.push_back(
          compute_device(job.config.train.device, spans ? world->device_place(rank) : rank));
    }
  }
  const auto all_compute_on = [&devices](at::Device device) {
    return std::ranges::count(devices, device) == std::ssize(devices);
  };
  int64_t resident = all_compute_on(at::kCPU) ? anonymous_frozen_bytes(job.model()) : 0;
  int64_t total = 0;
  for (const auto& [name, tensor] : job.model().converted->tensors_of_kind(TensorKind::kConstant)) {
    const int64_t bytes = tensor.numel() * tensor.element_size();
    total += bytes;
    resident += !tensor.is_cpu() && all_compute_on(tensor.device()) ? bytes : 0;
  }
  const double share =
      static_cast<double>(resident) / static_cast<double>(std::max<int64_t>(1, total));
  return all_reduce_min(spans ? world : nullptr, share, kPatienceS);
}

void add_resident_frozen_bytes(ResolvedRun& job, double share) {
  std::vector<double> limits(static_cast<std::size_t>(job.cluster.num_devices()));
  for (int rank = 0; rank < std::ssize(limits); ++rank) {
    const auto frozen = static_cast<double>(predicted_frozen_bytes(job, rank));
    limits[static_cast<std::size_t>(rank)] =
        job.cluster.memory_of(rank) + std::ceil(share * frozen);
  }
  job.cluster.set_memory(std::move(limits));
}

std::vector<RankOverhead> measure_overhead(const ResolvedRun& job, World* world) {
  if (job.config.train.device != "cpu" || job.config.emulate) {
    return {};
  }
  const int64_t own = uses_fixed_costs()
                          ? 0
                          : measure_process_memory().total() - anonymous_frozen_bytes(job.model());
  const std::vector<int64_t> all =
      all_gather(world != nullptr && world->spans_processes() ? world : nullptr, own, kPatienceS);
  std::vector<RankOverhead> overhead(static_cast<std::size_t>(job.config.parallel.workers));
  for (int process = 0; process < std::ssize(all); ++process) {
    const int first =
        ranks_of_process(job.config.parallel.workers, static_cast<int>(all.size()), process).at(0);
    overhead[first].process_bytes = std::max<int64_t>(0, all[process]);
  }
  return overhead;
}

std::vector<TiedWeight> tied_weights(const Model& model) {
  std::vector<TiedWeight> ties;
  for (const LayerPtr& layer : model.layers) {
    for (const BorrowedParameter& weight : layer->borrowed()) {
      ties.push_back({weight.layer, weight.name, layer->name(),
                      c10::multiply_integers(weight.shape) *
                          static_cast<int64_t>(c10::elementSize(model.dtype()))});
    }
  }
  return ties;
}

int64_t predicted_frozen_bytes(const ResolvedRun& job, int rank) {
  int64_t bytes = 0;
  for (const int stage : job.plan.stages_of_rank(rank)) {
    bytes += frozen_bytes_of_rank(job.plan.stages[static_cast<std::size_t>(stage)], job.profile,
                                  job.simulated_as);
  }
  return bytes;
}

}  // namespace millrace::internal
