// LaneCommunicator: sends and receives another communicator's messages on one lane, so that two
// threads of a rank can each wait for their own. It can be pointed at another between phases.
#pragma once

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "millrace/comm/communicator.h"

namespace millrace::internal {

class LaneCommunicator final : public Communicator {
 public:
  LaneCommunicator(Communicator& inner, uint16_t lane) : inner_(&inner), lane_(lane) {}

  int rank() const override { return inner_->rank(); }
  int world_size() const override { return inner_->world_size(); }
  Transfer send(int to, const MessageTag& tag, at::Tensor tensor) override {
    return inner_->send(to, on_own_lane(tag), std::move(tensor));
  }
  void expect(int from, const MessageTag& tag, const Fingerprint& fingerprint) override {
    inner_->expect(from, on_own_lane(tag), fingerprint);
  }
  at::Tensor receive(int from, const MessageTag& tag, const Fingerprint* expected,
                     Transfer* transfer) override {
    return inner_->receive(from, on_own_lane(tag), expected, transfer);
  }
  bool receive_any(uint16_t lane, double wait_s, Arrived& arrived, Transfer* transfer) override {
    return inner_->receive_any(lane, wait_s, arrived, transfer);
  }
  std::unique_ptr<Communicator> on_lane(uint16_t lane) override { return inner_->on_lane(lane); }
  std::unique_ptr<Group> group(const std::vector<int>& ranks, int stage) override {
    return inner_->group(ranks, stage);
  }
  void abort(const Error& cause) override { inner_->abort(cause); }

 private:
  MessageTag on_own_lane(MessageTag tag) const {
    tag.lane = lane_;
    return tag;
  }

  Communicator* inner_;
  uint16_t lane_;
};

}  // namespace millrace::internal
