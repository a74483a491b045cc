#include "millrace/runtime/train/remote_dealer.h"

#include <fmt/format.h>

#include <chrono>
#include <utility>

#include "millrace/base/clock.h"

namespace millrace {

RemoteDealer::RemoteDealer(const World& world, double timeout_s, Ask ask)
    : world_(world), timeout_s_(timeout_s), ask_(std::move(ask)) {}

std::optional<PartSource::Part> RemoteDealer::part(int replica, int64_t turn) {
  constexpr std::chrono::milliseconds kAbortPoll{50};
  std::unique_lock lock(mutex_);
  const int64_t request = num_requests_++;
  lock.unlock();
  ask_(request, replica, turn);
  const double deadline_s = monotonic_s() + timeout_s_;
  lock.lock();
  while (!answered_.wait_for(lock, kAbortPoll, [&] { return answers_.contains(request); })) {
    if (const std::optional<Error> cause = world_.first_cause()) {
      throw Error(ErrorCode::kPeerLost, fmt::format("the run failed: {}", cause->what()));
    }
    if (monotonic_s() > deadline_s) {
      throw Error(ErrorCode::kTimeout,
                  fmt::format("process 0 did not assign samples to replica {} within {:g} s; check "
                              "that process, or raise parallel.timeout_s",
                              replica, timeout_s_));
    }
  }
  const std::optional<Part> dealt = answers_.at(request);
  answers_.erase(request);
  return dealt;
}

void RemoteDealer::answer(int64_t request, std::optional<Part> dealt) {
  const std::lock_guard lock(mutex_);
  answers_[request] = dealt;
  answered_.notify_all();
}

}  // namespace millrace
