#include "millrace/runtime/stage/update_times.h"

#include <iterator>
#include <utility>

#include "millrace/base/median.h"
#include "millrace/core/trace.h"

namespace millrace {

double step_s_of(const std::vector<UpdateTime>& updates) {
  std::vector<std::vector<StepEnd>> runs;
  std::vector<double> durations_s;
  const UpdateTime* previous = nullptr;
  for (const UpdateTime& update : updates) {
    if (previous == nullptr || update.number != previous->number + 1 ||
        update.segment != previous->segment) {
      runs.emplace_back();
    }
    runs.back().push_back({update.end_s, update.num_steps});
    durations_s.push_back((update.end_s - update.start_s) / static_cast<double>(update.num_steps));
    previous = &update;
  }
  return runs.size() < updates.size() ? typical_step_s(runs) : median(std::move(durations_s));
}

bool UpdateSample::is_sampled(const UpdateTime& update) const {
  constexpr int64_t kBlockUpdates = 64;
  return update.number / kBlockUpdates % stride_ == 0;
}

void UpdateSample::add(const UpdateTime& update) {
  if (is_sampled(update) && std::ssize(updates_) == kMaxUpdates) {
    stride_ *= 2;
    std::erase_if(updates_, [this](const UpdateTime& kept) { return !is_sampled(kept); });
  }
  if (is_sampled(update)) {
    updates_.push_back(update);
  }
}

}  // namespace millrace
