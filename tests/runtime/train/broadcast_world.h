#pragma once

#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"

namespace millrace {

// One of two processes that run one after the other. Only the later one hears the other.
class BroadcastWorld final : public World {
 public:
  BroadcastWorld(int process, std::deque<std::string>& sent) : ranks_{process}, sent_(sent) {}

  std::string broadcast(const std::string& text, double /*timeout_s*/) override {
    if (leads()) {
      return sent_.emplace_back(text);
    }
    std::string received = sent_.at(0);
    sent_.pop_front();
    return received;
  }

  int num_ranks() const override { return 2; }
  const std::vector<int>& local_ranks() const override { return ranks_; }
  int process() const override { return ranks_.front(); }
  int num_processes() const override { return 2; }
  int process_of(int rank) const override { return rank; }
  std::string engine() const override { return "test"; }
  int place_on_host(int rank) const override { return rank; }
  std::unique_ptr<Communicator> communicator(int /*rank*/) override { return nullptr; }
  void abort(const Error& /*cause*/) override {}
  std::optional<Error> first_cause() const override { return std::nullopt; }
  std::vector<std::string> exchange(const std::string& own, double timeout_s) override {
    return {broadcast(own, timeout_s), own};
  }
  void tell(int /*process*/, const std::string& /*text*/) override {}
  void listen(Listener /*listener*/) override {}
  std::vector<RankWait> waits() const override { return {}; }

 private:
  std::vector<int> ranks_;
  std::deque<std::string>& sent_;
};

}  // namespace millrace
