#include "millrace/runtime/worker/feed/queued_batch.h"

#include <algorithm>
#include <utility>

#include "millrace/model/convert/signature.h"

namespace millrace {

QueuedBatch::QueuedBatch(Batch batch) : batch_(std::move(batch)) {
  for (const at::Tensor& tensor : tensors_of(batch_)) {
    if (!tensor.defined() || tensor.is_cpu()) {
      continue;
    }
    if (on_devices_.empty() || on_devices_.back().device() != tensor.device()) {
      ready_.push_back(DeviceEvent::record(tensor));
    }
    on_devices_.push_back(tensor);
  }
}

const Batch& QueuedBatch::acquire() const {
  std::ranges::for_each(ready_, &DeviceEvent::wait);
  std::ranges::for_each(on_devices_, &record_on_stream);
  return batch_;
}

}  // namespace millrace
