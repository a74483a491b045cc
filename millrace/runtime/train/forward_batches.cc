#include "millrace/runtime/train/forward_batches.h"

#include <algorithm>
#include <utility>

namespace millrace {

int64_t forward_microbatch_size(const Model& model, const Plan& plan, int64_t samples) {
  const int64_t parts =
      model.converted != nullptr ? 1 : int64_t{plan.microbatches} * plan.max_replicas();
  return samples / parts + (samples % parts > 0 ? 1 : 0);
}

void MicrobatchStream::begin(int64_t epoch, int64_t skipped) {
  whole_.reset();
  stream_.begin(epoch, skipped);
}

std::optional<StepInput> MicrobatchStream::next() {
  if (!whole_) {
    whole_ = stream_.next();
    first_ = 0;
  }
  const int64_t samples = whole_ ? whole_->batch.samples() : 0;
  const int64_t size = forward_microbatch_size(model_, plan_, samples);
  if (size == samples) {
    return std::exchange(whole_, std::nullopt);
  }
  const int64_t count = std::min(size, samples - first_);
  StepInput part{microbatch_of(model_, whole_->batch, first_, count)};
  first_ += count;
  if (first_ == samples) {
    whole_.reset();
  }
  return part;
}

}  // namespace millrace
