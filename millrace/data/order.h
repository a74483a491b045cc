// The one global order of samples: a permutation from (seed, epoch), cut into steps. The same for
// any number of workers, stages and microbatches; the last step of an epoch may
// be smaller, unless it is dropped. Torch-free.
#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <vector>

namespace millrace {

class SampleOrder {
 public:
  // `batch` global samples a step. Throws Error(kInvalidArgument) unless both are at least 1, and
  // with `drop_last` unless the samples fill a batch.
  SampleOrder(int64_t num_samples, int64_t batch, uint64_t seed, bool drop_last = false);

  int64_t num_samples() const { return num_samples_; }
  int64_t steps_per_epoch() const;                  // the last one may be smaller
  int64_t step_begin(int64_t step_in_epoch) const;  // first position of a step in the epoch's order
  int64_t step_size(int64_t step_in_epoch) const;

  // The sample indices of an epoch, in order of use. Pure: the same on every call, thread and
  // machine.
  std::vector<int64_t> epoch(int64_t epoch) const;
  // The same, shuffled only once for consecutive calls with one epoch. Thread-safe.
  std::shared_ptr<const std::vector<int64_t>> shared_epoch(int64_t epoch) const;

 private:
  struct LastEpoch {
    std::mutex mutex;
    int64_t epoch = 0;
    std::shared_ptr<const std::vector<int64_t>> indices;
  };

  int64_t num_samples_;
  int64_t num_used_;  // per epoch
  int64_t batch_;
  uint64_t seed_;
  std::shared_ptr<LastEpoch> last_ = std::make_shared<LastEpoch>();
};

}  // namespace millrace
