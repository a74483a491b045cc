// QueuedBatch: a batch on its way from the thread that has read it to the ranks. Its tensors may be
// on devices, where the work that computes them is only queued. Immutable; thread-safe.
#pragma once

#include <vector>

#include "millrace/model/batch.h"
#include "millrace/model/device/streams.h"

namespace millrace {

class QueuedBatch {
 public:
  // The batch is complete once this thread's current streams have run.
  explicit QueuedBatch(Batch batch);

  int64_t samples() const { return batch_.samples(); }
  // For use on this thread's current streams. The host does not wait.
  const Batch& acquire() const;

 private:
  Batch batch_;
  std::vector<at::Tensor> on_devices_;
  std::vector<DeviceEvent> ready_;  // at least one per device
};

}  // namespace millrace
