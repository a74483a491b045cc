#include "millrace/runtime/worker/internal/device_reads.h"

#include <utility>

namespace millrace::internal {

void DeviceReads::add(const at::Tensor& value, Use use) {
  reads_.push_back({start_download(value), std::move(use)});
}

void DeviceReads::finish() {
  if (reads_.empty()) {
    return;
  }
  reads_.back().download.done.synchronize();
  previous_step_ = DeviceEvent();
  num_previous_ = 0;
  use_first(reads_.size());
}

void DeviceReads::end_step() {
  std::exchange(previous_step_, DeviceEvent::record(device_)).synchronize();
  use_first(num_previous_);
  num_previous_ = reads_.size();
}

void DeviceReads::use_first(std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) {
    const Read read = std::move(reads_.front());
    reads_.pop_front();
    read.use(read.download.host);
  }
}

}  // namespace millrace::internal
