#include "millrace/tools/verify/aggregation_oracle.h"

#include "millrace/planning/schedule/policy.h"

namespace millrace {

AggregationOracle::AggregationOracle(const std::string& policy, const MethodOptions& options,
                                     int num_stages)
    : interval_(aggregation_interval(options)),
      vertical_(policy == "vertical_aggregate"),
      stages_(vertical_ || policy == "aggregate" ? static_cast<std::size_t>(num_stages) : 0) {}

void AggregationOracle::start_at(int64_t step) {
  for (History& history : stages_) {
    history.next_mean_at = step - step % interval_ + interval_;
  }
}

at::Tensor AggregationOracle::after_update(int stage, int64_t step, const at::Tensor& before,
                                           const at::Tensor& updated) {
  if (stages_.empty()) {
    return updated;
  }
  History& history = stages_.at(static_cast<std::size_t>(stage));
  history.versions.push_front(before);
  if (std::ssize(history.versions) == std::ssize(stages_) - (vertical_ ? 0 : stage)) {
    history.versions.pop_back();  // `updated` is one of the S, or S - s
  }
  if (step + 1 < history.next_mean_at) {
    return updated;
  }
  while (history.next_mean_at <= step + 1) {
    history.next_mean_at += interval_;
  }
  at::Tensor sum = updated;
  for (const at::Tensor& version : history.versions) {
    sum = sum.add(version);
  }
  return sum.div(static_cast<double>(history.versions.size() + 1));
}

}  // namespace millrace
