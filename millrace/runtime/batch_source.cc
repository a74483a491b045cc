#include "millrace/runtime/batch_source.h"

#include <utility>

namespace millrace {

DatasetSource::DatasetSource(const Dataset& dataset, SampleOrder order, int64_t batch,
                             uint64_t seed, const Model& model)
    : dataset_(dataset), order_(std::move(order)), batch_(batch), seed_(seed), model_(model) {}

int64_t DatasetSource::samples_before(int64_t step) const {
  const int64_t steps = steps_per_epoch();
  const int64_t epoch_samples = order_.step_begin(steps - 1) + order_.step_size(steps - 1);
  return step / steps * epoch_samples + order_.step_begin(step % steps);
}

std::shared_ptr<const Feed> DatasetSource::feed(int64_t first_step, int64_t parts) const {
  const int64_t epoch = first_step / steps_per_epoch();
  const std::shared_ptr<const Dataset> augmented = dataset_.in_epoch(seed_, epoch);
  auto made = std::make_unique<const DatasetFeed>(
      augmented != nullptr ? *augmented : dataset_, order_.shared_epoch(epoch), batch_,
      first_step % steps_per_epoch(), parts, model_.dtype(), &model_);
  // The deleter keeps the augmented dataset alive.
  return {made.release(), [augmented](const Feed* each) { delete each; }};
}

}  // namespace millrace
