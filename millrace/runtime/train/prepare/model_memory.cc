#include "millrace/runtime/train/prepare/model_memory.h"

#include <cstdlib>
#include <string>

#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

constexpr const char* kModelMemoryKey = "run.model_memory_bytes";

}  // namespace

int64_t agree_on_model_memory(const RunConfig& config, double host_bytes, World* world) {
  const int64_t own = config.parallel.memory_bytes.value_or(static_cast<int64_t>(host_bytes));
  return all_reduce_min(world, own, kPatienceS);
}

Workload load_sized_workload(RunConfig config, int64_t memory_bytes) {
  config.parallel.memory_bytes = memory_bytes;
  return load_workload(config);
}

void record_model_memory(int64_t memory_bytes, RunIdentity& identity) {
  identity.values[kModelMemoryKey] = std::to_string(memory_bytes);
}

std::optional<int64_t> recorded_model_memory(const RunIdentity& identity) {
  const auto found = identity.values.find(kModelMemoryKey);
  const int64_t bytes =
      found == identity.values.end() ? 0 : std::strtoll(found->second.c_str(), nullptr, 10);
  return bytes > 0 ? std::optional(bytes) : std::nullopt;
}

}  // namespace millrace
