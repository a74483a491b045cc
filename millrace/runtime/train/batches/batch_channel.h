// BatchChannel: messages about batches between any two processes, on a lane of their first ranks.
// One thread at a time may send, and one may receive.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "millrace/comm/world.h"
#include "millrace/model/layer.h"

namespace millrace {

std::string tensor_list_bytes(const Tensors& tensors);
Tensors tensor_list_from(const std::string& bytes);

class BatchChannel {
 public:
  struct Received {
    int process;
    MessageTag tag;
    std::string bytes;
  };

  // The world outlives it.
  BatchChannel(World& world, uint8_t kind, uint16_t lane);

  // Does not block. The tag's kind and lane become the channel's.
  void send(int process, const std::string& bytes, MessageTag tag = {});
  // From any process; nothing after `timeout_s`.
  std::optional<Received> poll(double timeout_s);
  // The same, for as long as another process may take to read a batch. Throws Error(kTimeout).
  Received receive();
  // Collective. Discards what was sent and not received, so that the lane can be used again.
  void drain();

 private:
  World& world_;
  uint8_t kind_;
  uint16_t lane_;
  std::unique_ptr<Communicator> sender_;
  std::unique_ptr<Communicator> receiver_;
  std::map<int, int64_t> num_sent_;  // by process
  int64_t num_received_ = 0;
};

}  // namespace millrace
