// WeightStream: loads the streamed weights of a rank's stages one stage ahead, on another thread,
// and drops them after use. For the CPU that moves the pages of their files into and out of
// resident memory. A GPU gets copies from host memory, on a stream of their own.
//
// It decides only the memory and the speed: a pass can read any weight at any time. Used from the
// rank's thread.
#pragma once

#include <cstddef>
#include <future>
#include <vector>

#include "millrace/runtime/call/program.h"

namespace millrace::internal {

class WeightStream {
 public:
  // `visits` are stages with streamed weights, in the order in which they will compute. `loading`
  // is on their device.
  WeightStream(std::vector<const CallStage*> visits, const DeviceStream& loading);
  ~WeightStream();  // drops all
  WeightStream(const WeightStream&) = delete;
  WeightStream& operator=(const WeightStream&) = delete;

  // If `stage` is the next visit, drops the weights of the last one, waits for its own, and returns
  // true. Throws what loading them threw.
  bool enter(const CallStage& stage);

 private:
  const CallStage* visit(std::size_t index) const {
    return index < visits_.size() ? visits_[index] : nullptr;
  }
  void start_loading();  // the next visit's weights

  const std::vector<const CallStage*> visits_;
  const DeviceStream& loading_;
  std::size_t next_ = 0;
  std::future<void> loaded_;
};

}  // namespace millrace::internal
