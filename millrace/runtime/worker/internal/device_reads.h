// DeviceReads: the values that a rank reads back from its device, such as losses. Each is
// downloaded without waiting, and one host wait per step serves them all.
//
// Used from the rank's thread only. On the CPU nothing is added, and nothing waits.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <deque>
#include <functional>

#include "millrace/model/device/copies.h"

namespace millrace::internal {

class DeviceReads {
 public:
  // Receives the host's copy in finish() or end_step(), which pass its exceptions on.
  using Use = std::function<void(const at::Tensor& host)>;

  explicit DeviceReads(at::Device device) : device_(device) {}

  void add(const at::Tensor& value, Use use);
  // Waits for all values, and uses them in order.
  void finish();
  // Unless finish() has waited in this step, waits for the previous step and uses its values. The
  // device thus has a whole step queued, and the host gets no further ahead than that.
  void end_step();

 private:
  struct Read {
    Download download;
    Use use;
  };

  void use_first(std::size_t count);

  const at::Device device_;
  std::deque<Read> reads_;
  DeviceEvent previous_step_;
  std::size_t num_previous_ = 0;  // reads before that event
};

}  // namespace millrace::internal
