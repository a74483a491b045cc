#include "millrace/methods/ppll/local_run.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/error.h"

namespace millrace {
namespace {

void reject_local_key(bool rejected, const char* key, const std::string& message) {
  if (rejected) {
    throw Error(ErrorCode::kUnsupported, message).at_key(key);
  }
}

}  // namespace

void check_local_run(const RunConfig& config, bool states_plan) {
  const ParallelConfig& parallel = config.parallel;
  const std::optional<LocalConfig>& local = config.train.local;
  if (parallel.schedule != kPpllSchedule) {
    reject_local_key(local && local->queue_depth, "train.local",
                     "only schedule ppll has queues; use it, or remove queue_depth");
    return;
  }
  reject_local_key(!local, "parallel.schedule",
                   "schedule ppll sends no gradients, so every stage needs a loss of its own; add "
                   "the table [train.local]");
  reject_local_key(states_plan, "parallel.plan",
                   "under schedule ppll the stages are the blocks of [train.local]; remove this "
                   "key, and choose the boundaries with train.local.after");
  reject_local_key(std::ranges::any_of(parallel.replicas, [](int count) { return count > 1; }),
                   "parallel.replicas",
                   "schedule ppll runs each stage on one rank; remove this key, or use 1f1b");
  reject_local_key(parallel.replicas.size() > 1, "parallel.replicas",
                   "schedule ppll takes its number of stages from `stages`; remove this key");
  reject_local_key(parallel.stages.value_or(1) > local->blocks, "parallel.stages",
                   fmt::format("a stage holds whole blocks, and there are {}; use fewer stages, or "
                               "more blocks in [train.local]",
                               local->blocks));
  reject_local_key(parallel.replan != "never", "parallel.replan",
                   "under schedule ppll the blocks fix the stages; set replan = \"never\"");
}

}  // namespace millrace
