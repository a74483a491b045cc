// TrafficMeter: whether this process's TCP connections move data. It asks the kernel, because Gloo
// and MPI report a transfer only when it is complete. For one thread at a time.
#pragma once

#include <cstdint>
#include <map>

namespace millrace {

class TrafficMeter {
 public:
  // Whether a connection has carried more than heartbeats since the last call. Those of other
  // libraries count too.
  bool has_moved();

 private:
  std::map<int, uint64_t> bytes_;  // by descriptor, at the last call
};

}  // namespace millrace
