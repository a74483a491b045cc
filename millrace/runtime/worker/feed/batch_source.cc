#include "millrace/runtime/worker/feed/batch_source.h"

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
  const Dataset& samples = augmented != nullptr ? *augmented : dataset_;
  const int64_t step = first_step % steps_per_epoch();
  std::unique_ptr<const Feed> made =
      epoch_feed({dataset_, samples, order_.shared_epoch(epoch), batch_, model_}, step, parts);
  // The deleter keeps the augmented dataset alive.
  return {made.release(), [augmented](const Feed* each) { delete each; }};
}

std::unique_ptr<const Feed> DatasetSource::epoch_feed(const Epoch& epoch, int64_t first_step,
                                                      int64_t parts) const {
  return std::make_unique<const DatasetFeed>(epoch.augmented, epoch.order, epoch.batch, first_step,
                                             parts, epoch.model.dtype(), &epoch.model);
}

}  // namespace millrace
