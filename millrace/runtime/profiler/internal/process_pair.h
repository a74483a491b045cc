// Two ranks that measure, with messages alone, what messages between them cost.
// Both call the same functions in the same order, and get the same answers. Blocks the caller; one
// thread at a time.
#pragma once

#include <cstdint>
#include <utility>

#include "millrace/comm/communicator.h"

namespace millrace::internal {

class ProcessPair {
 public:
  // One of the two serves: it sends first, and its clock decides. Timed tensors start and end on
  // `device`, which is this rank's.
  ProcessPair(Communicator& comm, int other, bool serves, at::Device device)
      : comm_(comm), other_(other), serves_(serves), device_(device) {}

  // Seconds from send to arrival of one number, from ping-pong.
  double latency_s();
  // Bytes a second of a tensor that is answered by one number, growing until it takes long enough.
  double bandwidth(double latency_s);

  // What a rank loses that sends a message and computes on while it travels and another one comes
  // in: the call itself, and the work of the engine's threads where no core is free for them.
  struct SendCost {
    double per_message_s = 0;
    double per_byte_s = 0;
  };
  // Both compute all the while, as ranks of a run do.
  SendCost send_cost(double bandwidth_bytes_per_s);
  // The latency and the bandwidth, from few messages.
  std::pair<double, double> probe();

 private:
  double median_bandwidth(double latency_s, int repeats);
  // Only kinds below 200 take a device backend.
  MessageTag next_tag() {
    return device_.is_cpu() ? MessageTag{200, 0, number_++} : MessageTag{123, 0, number_++};
  }
  double round_trips_s(const at::Tensor& load, int rounds, bool same_back);
  at::Tensor ones(int64_t elements) const;
  void meet();
  double agree(double own, bool larger);

  Communicator& comm_;
  int other_;
  bool serves_;
  at::Device device_;
  int64_t number_ = 0;
};

}  // namespace millrace::internal
