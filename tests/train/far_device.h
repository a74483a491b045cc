// An accelerator that is not there: a device of libtorch whose memory the host cannot touch. What
// reads or writes such a tensor other than by libtorch ends in a segmentation fault; operators run
// on the host, on copies. What works with it needs nothing of a real device but its operators.
#pragma once

#include <c10/core/Device.h>

#include <cstdint>

namespace millrace::testing {

// Known to libtorch from the first call on. From any thread.
at::Device far_device();

// Bytes that were copied there from the host by Tensor::to and copy_, and those that came back,
// since the last call; operators' own copies are not counted.
struct FarTraffic {
  int64_t there = 0;
  int64_t back = 0;
};
FarTraffic take_far_traffic();

}  // namespace millrace::testing
