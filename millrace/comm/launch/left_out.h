// The processes without which a run continues when its survivors regroup in memory. The launcher
// takes no part in regrouping; it concludes from process 0's steps that it has succeeded.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "millrace/comm/launch/first_cause.h"

namespace millrace {

class LeftOutProcesses {
 public:
  // Steps within `notice_s` of a loss may have been in flight, and prove nothing.
  explicit LeftOutProcesses(double notice_s) : notice_s_(notice_s) {}

  void add(int process, double now_s);
  bool contains(int process) const { return losses_.contains(process); }
  int size() const { return static_cast<int>(losses_.size()); }

  // Call it regularly with process 0's step.
  void observe(std::optional<int64_t> step, double now_s);
  // Whether the process is left out, and training has not been seen to continue since.
  bool is_recent(int process) const;

  // Those of `ends` among which the first cause of a failure is: the survivors, and unless one of
  // them failed by itself, the recent losses.
  std::vector<ProcessEnd> suspects(const std::vector<ProcessEnd>& ends) const;

 private:
  double notice_s_;
  std::map<int, double> losses_;  // when, by process
  std::optional<int64_t> step_;
  double observed_s_ = 0;
  double trained_after_s_ = 0;  // a step is known to have ended after this time
};

}  // namespace millrace
