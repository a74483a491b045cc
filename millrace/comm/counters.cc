#include "millrace/comm/counters.h"

#include <filesystem>
#include <fstream>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include "millrace/comm/world_collectives.h"

namespace millrace {
namespace {

constexpr std::array kCounterKeys = {"tensor_bytes_sent",
                                     "tensor_bytes_received",
                                     "bulk_bytes_sent",
                                     "bulk_bytes_received",
                                     "control_bytes_sent",
                                     "control_bytes_received",
                                     "messages_sent",
                                     "messages_received",
                                     "checkpoint_bytes_written",
                                     "message_peers",
                                     "communicators",
                                     "threads",
                                     "sockets"};
static_assert(kCounterKeys.size() == kNumCounters + 2);

// Without autograd's idle threads, which PyTorch starts in only some of the processes.
int64_t count_process_threads() {
  std::error_code ignored;
  int64_t count = 0;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/task", ignored)) {
    std::string name;
    std::ifstream(entry.path() / "comm") >> name;
    count += name.starts_with("pt_autograd") ? 0 : 1;
  }
  return count;
}

int64_t count_process_sockets() {
  std::error_code ignored;
  int64_t count = 0;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd", ignored)) {
    count += entry.is_socket(ignored) ? 1 : 0;
  }
  return count;
}

}  // namespace

void ProcessCounters::restart() {
  for (std::size_t i = 0; i < static_cast<std::size_t>(Counter::kMessagePeers); ++i) {
    values_[i] = 0;
  }
}

Value gather_counters(World& world, double timeout_s) {
  std::vector<int64_t> own;
  own.reserve(kCounterKeys.size());
  for (std::size_t i = 0; i < kNumCounters; ++i) {
    own.push_back(world.counters()[static_cast<Counter>(i)]);
  }
  own.push_back(count_process_threads());
  own.push_back(count_process_sockets());
  Value processes = Value::list();
  for (const std::vector<int64_t>& counts : gather(world, own, timeout_s)) {
    Value process = Value::map();
    for (std::size_t i = 0; i < kCounterKeys.size(); ++i) {
      process.set(kCounterKeys[i], Value::of(counts.at(i)));
    }
    processes.push(std::move(process));
  }
  Value all = Value::map();
  all.set("processes", std::move(processes));
  return all;
}

}  // namespace millrace
