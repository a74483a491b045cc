// RemoteDealer: gives the ranks of this process their parts from the Dealer in process 0, at one
// round trip each. Coordination carries the requests and answers. Thread-safe.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <functional>
#include <map>
#include <mutex>
#include <optional>

#include "millrace/comm/world.h"
#include "millrace/runtime/worker/dealer.h"

namespace millrace {

class RemoteDealer final : public PartSource {
 public:
  // Sends a request, which answer() later names by its number.
  using Ask = std::function<void(int64_t request, int replica, int64_t turn)>;

  // `world` outlives this.
  RemoteDealer(const World& world, double timeout_s, Ask ask);

  // Throws Error(kTimeout) after `timeout_s`, and Error(kPeerLost) if the world is aborted.
  std::optional<Part> part(int replica, int64_t turn) override;
  void answer(int64_t request, std::optional<Part> dealt);

 private:
  const World& world_;
  const double timeout_s_;
  const Ask ask_;
  std::mutex mutex_;
  std::condition_variable answered_;
  int64_t num_requests_ = 0;
  std::map<int64_t, std::optional<Part>> answers_;  // by request, until it is taken
};

}  // namespace millrace
