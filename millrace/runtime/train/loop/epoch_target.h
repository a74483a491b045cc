// EpochTarget: the epoch with which a fit() on streams ends, given the calls before it.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/data/stream.h"
#include "millrace/runtime/train/session.h"

namespace millrace {

// The data of a run whose workload is `streamed`.
struct EpochStreams {
  BatchStream& train;
  BatchStream* test = nullptr;
  int64_t epochs = 1;     // as Trainer::fit() counts them
  bool in_total = false;  // from the beginning of the run instead
};

class EpochTarget {
 public:
  // Where a fit() that began now would end.
  int64_t last_epoch_of(const EpochStreams& streams, const RunPosition& position) const;
  // Returns whether this fit() repeats one that stopped or failed, and so keeps its target.
  bool begin(const EpochStreams& streams, const RunPosition& position);
  // After a fit() that ran to its end.
  void finish(const RunPosition& position);
  // Of the latest fit().
  int64_t last_epoch() const { return last_epoch_; }

 private:
  int64_t fitted_epochs_ = 0;  // where the last fit() that finished ended
  int64_t last_epoch_ = 1;
  std::optional<int64_t> unfinished_epochs_;  // the argument of a fit() that has not finished
};

}  // namespace millrace
