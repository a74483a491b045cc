#include "millrace/tools/verify/internal/run_updates.h"

#include <fmt/format.h>

#include <map>
#include <string>
#include <utility>

#include "millrace/model/whole_parameter.h"
#include "millrace/tools/verify/internal/oracle_parts.h"

namespace millrace::internal {
namespace {

// Reads the recordings of one stage.
class StageRecordings {
 public:
  StageRecordings(const VerifiedRun& run, const RecordedRun& recorded, int stage,
                  Comparison& bitwise)
      : recorded_(recorded),
        whole_(run.stage(stage)),
        stage_(stage),
        parts_(run.job.plan.parts_of(stage)),
        bitwise_(bitwise) {
    for (int part = 0; parts_ > 1 && part < parts_; ++part) {
      shards_.emplace_back(run.job.model(), run.layers[static_cast<std::size_t>(stage)],
                           StagePart{part, parts_, nullptr, run.job.plan.layer_splits});
    }
  }

  std::size_t num_updates(int replica) const {
    return recorded_.calls(stage_, replica * parts_).size();
  }

  RunUpdate update(int replica, std::size_t index) const {
    Tensors means;
    Tensors sums;
    Tensors before;
    Tensors after;
    for (int place = replica * parts_; place < (replica + 1) * parts_; ++place) {
      const RecordedRun::OptimizerCall& call = recorded_.calls(stage_, place).at(index);
      means.push_back(call.mean_gradient);
      sums.push_back(call.gradient_sum);
      before.push_back(call.before);
      after.push_back(recorded_.after(stage_, place).at(call.step));
    }
    RecordedRun::OptimizerCall call = recorded_.calls(stage_, replica * parts_).at(index);
    call.mean_gradient = join(means, call.step, "gradient of ");
    call.gradient_sum = join(sums, call.step, "gradient sum of ");
    call.before = join(before, call.step, "weights before: ");
    return {stage_, call, join(after, call.step, "weights after: ")};
  }

 private:
  // The whole stage's buffer, given that of each shard.
  at::Tensor join(const Tensors& flats, int64_t step, const char* what) const {
    if (shards_.empty() || !flats.front().defined()) {
      return flats.front();
    }
    Tensors parameters;
    for (std::size_t p = 0; p < whole_.slots().size(); ++p) {
      const at::Tensor first = parameter_view(flats.front(), shards_.front().slots()[p]);
      const bool is_shard = shards_.front().slots()[p].is_shard();
      parameters.push_back(is_shard ? first.new_empty(whole_.slots()[p].shape) : first);
      for (std::size_t part = 0; part < shards_.size(); ++part) {
        const ParameterSlot& slot = shards_[part].slots()[p];
        const at::Tensor own = parameter_view(flats[part], slot);
        if (is_shard) {
          copy_to_whole(parameters.back(), slot.in_whole, own);
        } else if (part > 0) {
          bitwise_.tensor(
              step, stage_, slot.layer,
              fmt::format("tensor shard {}'s {}{} against shard 0's", part, what, slot.parameter),
              own, first);
        }
      }
    }
    return flat_of(whole_, parameters);
  }

  const RecordedRun& recorded_;
  const Stage& whole_;
  int stage_;
  int parts_;
  Comparison& bitwise_;
  std::vector<Stage> shards_;  // empty without tensor parallelism
};

void compare_tied_copies(const VerifiedRun& run, const std::vector<RunUpdate>& updates,
                         Comparison& bitwise) {
  std::map<std::string, at::Tensor> owners;
  for (const RunUpdate& update : updates) {
    for (const ParameterSlot& slot : run.stage(update.stage).slots()) {
      if (!slot.is_copy) {
        owners[slot.name] = parameter_view(update.after, slot);
      }
    }
  }
  for (const RunUpdate& update : updates) {
    for (const ParameterSlot& slot : run.stage(update.stage).slots()) {
      if (slot.is_copy) {
        bitwise.tensor(update.call.step, update.stage, slot.layer,
                       fmt::format("copy of {} against its owner's", slot.name),
                       parameter_view(update.after, slot), owners.at(slot.name));
      }
    }
  }
}

}  // namespace

std::vector<std::vector<RunUpdate>> collect_updates(const VerifiedRun& run,
                                                    const RecordedRun& recorded,
                                                    Comparison& bitwise) {
  std::vector<std::vector<RunUpdate>> steps(static_cast<std::size_t>(run.num_steps));
  for (int s = 0; s < run.job.plan.num_stages(); ++s) {
    const std::vector<ParameterSlot>& slots = run.stage(s).slots();
    if (slots.empty()) {
      continue;
    }
    const StageRecordings recordings(run, recorded, s, bitwise);
    for (std::size_t index = 0; index < recordings.num_updates(0); ++index) {
      RunUpdate first = recordings.update(0, index);
      const int64_t step = first.call.step;
      for (int replica = 1; replica < run.num_replicas(s); ++replica) {
        MILLRACE_CHECK(recordings.num_updates(replica) == recordings.num_updates(0),
                       "the replicas made different numbers of updates");
        bitwise.flat(step, s, slots, fmt::format("replica {}'s ", replica), " against replica 0's",
                     recordings.update(replica, index).after, first.after);
      }
      steps.at(static_cast<std::size_t>(step)).push_back(std::move(first));
    }
  }
  if (run.schedule.flush) {  // otherwise only the owner trains a tied weight
    for (const std::vector<RunUpdate>& updates : steps) {
      compare_tied_copies(run, updates, bitwise);
    }
  }
  return steps;
}

}  // namespace millrace::internal
