#include "millrace/runtime/worker/update/early_update.h"

#include <algorithm>

#include "millrace/model/optim/find_nonfinite.h"

namespace millrace::internal {

EarlyUpdate::EarlyUpdate(HeldStage& held, const UpdateFactors& factors, bool checks_finite)
    : held_(held),
      checks_finite_(checks_finite),
      current_(held.versions.newest()),
      target_(held.versions.buffer_for(held.versions.newest_version() + 1)) {
  held_.optimizer->begin_update(factors);
}

void EarlyUpdate::apply(ShardRange range) {
  if (checks_finite_ && find_nonfinite(held_.gradient, range).has_value()) {
    return;
  }
  held_.optimizer->update_range(current_, target_, held_.gradient, range);
  updated_.insert(std::ranges::upper_bound(updated_, range.begin, {}, &ShardRange::begin), range);
}

std::vector<ShardRange> EarlyUpdate::remaining() const {
  std::vector<ShardRange> ranges = {ShardRange{0, held_.gradient.numel()}};
  for (const ShardRange& done : updated_) {
    const ShardRange after{done.end, ranges.back().end};
    ranges.back().end = done.begin;
    ranges.push_back(after);
  }
  std::erase_if(ranges, [](const ShardRange& range) { return range.size() == 0; });
  return ranges;
}

void EarlyUpdate::finish() {
  for (const ShardRange range : remaining()) {
    held_.optimizer->update_range(current_, target_, held_.gradient, range);
  }
}

}  // namespace millrace::internal
