#include "millrace/comm/control/traffic_meter.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <array>
#include <cstddef>
#include <filesystem>
#include <string>
#include <system_error>
#include <utility>

namespace millrace {
namespace {

// The start of Linux's tcp_info. The C library's declaration ends before these two counts.
struct TcpByteCounts {
  std::array<std::byte, 120> earlier_fields;
  uint64_t acknowledged;
  uint64_t received;
};

// In both directions. 0 for anything but a TCP connection.
uint64_t carried_bytes(int descriptor) {
  TcpByteCounts counts{};
  socklen_t size = sizeof(counts);
  ::getsockopt(descriptor, IPPROTO_TCP, TCP_INFO, &counts, &size);
  return counts.acknowledged + counts.received;
}

}  // namespace

bool TrafficMeter::has_moved() {
  constexpr uint64_t kLeastBytes = 16 << 10;  // the heartbeats of several minutes
  std::map<int, uint64_t> bytes;
  bool moved = false;
  std::error_code error;
  for (std::filesystem::directory_iterator entry("/proc/self/fd", error), end;
       !error && entry != end; entry.increment(error)) {
    const int descriptor = std::stoi(entry->path().filename().string());
    bytes[descriptor] = carried_bytes(descriptor);
    moved = moved || bytes[descriptor] >= bytes_[descriptor] + kLeastBytes;
  }
  bytes_ = std::move(bytes);
  return moved;
}

}  // namespace millrace
