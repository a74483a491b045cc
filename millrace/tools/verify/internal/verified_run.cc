#include "millrace/tools/verify/internal/verified_run.h"

#include <algorithm>
#include <map>
#include <span>

#include "millrace/core/lr_schedule.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/runtime/stage/batch_norm_group.h"

namespace millrace::internal {

VerifiedRun::VerifiedRun(const ResolvedRun& resolved, const Schedule& its_schedule, int64_t steps,
                         World* joined)
    : job(resolved),
      schedule(its_schedule),
      world(joined),
      hooks(find_verify_hooks(job)),
      shard_plan(plan_of_part(job.plan, 0)),
      layers(stage_layers(job.plan, job.model())),
      order(job.data().train->size(), job.config.train.batch, job.config.train.seed,
            job.config.train.drop_last),
      num_steps(std::min<int64_t>(
          steps, step_is_epoch() ? job.config.train.epochs : order.steps_per_epoch())),
      first_step(step_is_epoch() ? 0 : order.steps_per_epoch() - num_steps),
      epoch_(order.epoch(0)),
      augmented_(job.data().train->in_epoch(job.config.train.seed, 0)) {
  for (const std::vector<int>& own : layers) {
    stages_.emplace_back(job.model(), own);
  }
  for (int64_t step = 0; hooks.order_samples != nullptr && step < num_steps; ++step) {
    hooks.order_samples(*this, {epoch_.data() + order.step_begin(first_step + step),
                                static_cast<std::size_t>(step_size(step))});
  }
}

bool VerifiedRun::shares_batch_statistics() const {
  return job.model().mixes_samples() &&
         synchronizes_batch_norm(job.model(), lower(schedule, job.plan, 1), job.plan.rule,
                                 job.config.train.batch_norm);
}

int VerifiedRun::num_replicas(int stage) const {
  return static_cast<int>(shard_plan.stages.at(static_cast<std::size_t>(stage)).ranks.size());
}

std::vector<int> VerifiedRun::ranks_per_process(int stage) const {
  std::map<int, int> by_process;
  for (const int rank : job.plan.stages.at(static_cast<std::size_t>(stage)).ranks) {
    ++by_process[world == nullptr ? 0 : world->process_of(rank)];
  }
  std::vector<int> counts;
  for (const auto& [process, count] : by_process) {
    counts.push_back(count);
  }
  return counts;
}

CodecError VerifiedRun::codec_error(int stage) const {
  const int processes =
      std::min(num_replicas(stage), static_cast<int>(ranks_per_process(stage).size()));
  // ZeRO sends its shards without an all-reduce.
  if (is_float64() || processes < 2 || job.plan.shard != Shard::kNothing ||
      job.reductions == nullptr || job.reductions->codec() == nullptr) {
    return {};
  }
  return {job.reductions->codec()->bound(), processes};
}

const int64_t* VerifiedRun::indices(int64_t step) const {
  return epoch_.data() + order.step_begin(first_step + step);
}

Batch VerifiedRun::batch(int64_t step) const {
  return data().get(indices(step), step_size(step), job.model().dtype());
}

double VerifiedRun::lr(int64_t step) const {
  return LrSchedule(job.config.train, order.steps_per_epoch()).at(first_step + step);
}

}  // namespace millrace::internal
