#include "millrace/runtime/train/loop/epoch_target.h"

#include <algorithm>

namespace millrace {

int64_t EpochTarget::last_epoch_of(const EpochStreams& streams, const RunPosition& position) const {
  if (streams.in_total) {
    return streams.epochs;
  }
  if (!unfinished_epochs_) {
    return fitted_epochs_ + streams.epochs;
  }
  const bool at_end =
      position.step_in_epoch > 0 && position.step_in_epoch == position.steps_per_epoch;
  const int64_t trained = position.epoch + (at_end ? 1 : 0);
  return unfinished_epochs_ == streams.epochs && trained < last_epoch_ ? last_epoch_
                                                                       : trained + streams.epochs;
}

bool EpochTarget::begin(const EpochStreams& streams, const RunPosition& position) {
  const int64_t last = last_epoch_of(streams, position);
  const bool repeats = unfinished_epochs_ && last == last_epoch_ && !streams.in_total;
  last_epoch_ = last;
  unfinished_epochs_ = streams.epochs;
  return repeats;
}

void EpochTarget::finish(const RunPosition& position) {
  fitted_epochs_ = std::min(last_epoch_, position.epoch);
  unfinished_epochs_.reset();
}

}  // namespace millrace
