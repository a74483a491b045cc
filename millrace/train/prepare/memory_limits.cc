#include "millrace/train/prepare/memory_limits.h"

#include <c10/util/accumulate.h>

#include <algorithm>
#include <utility>

#include "millrace/model/frozen_tensors.h"
#include "millrace/profiler/rank_memory.h"
#include "millrace/sim/frozen_memory.h"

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
