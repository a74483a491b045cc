#include "millrace/comm/launch/left_out.h"

#include <algorithm>
#include <iterator>

#include "millrace/comm/launch/restart.h"

namespace millrace {

void LeftOutProcesses::add(int process, double now_s) { losses_.emplace(process, now_s); }

void LeftOutProcesses::observe(std::optional<int64_t> step, double now_s) {
  if (step_ && step > step_) {
    trained_after_s_ = observed_s_;
  }
  step_ = step;
  observed_s_ = now_s;
}

bool LeftOutProcesses::is_recent(int process) const {
  const auto loss = losses_.find(process);
  return loss != losses_.end() && trained_after_s_ < loss->second + notice_s_;
}

std::vector<ProcessEnd> LeftOutProcesses::suspects(const std::vector<ProcessEnd>& ends) const {
  const bool survivor_failed = std::any_of(ends.begin(), ends.end(), [this](const ProcessEnd& end) {
    return !contains(end.process) && (is_lost(end) || reported_own_error(end));
  });
  std::vector<ProcessEnd> suspects;
  std::copy_if(ends.begin(), ends.end(), std::back_inserter(suspects), [&](const ProcessEnd& end) {
    return !contains(end.process) || (!survivor_failed && is_recent(end.process));
  });
  return suspects;
}

}  // namespace millrace
