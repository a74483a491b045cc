#include "millrace/runtime/train/batches/batch_channel.h"

#include <ATen/ops/empty.h>

#include <cstring>
#include <utility>
#include <vector>

#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/checkpoint/safetensors.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {

std::string tensor_list_bytes(const Tensors& tensors) {
  std::vector<NamedTensor> named;
  for (const at::Tensor& tensor : tensors) {
    named.push_back({std::to_string(named.size()), "", tensor.cpu().contiguous()});
  }
  return named.empty() ? std::string() : encode_safetensors(named);
}

Tensors tensor_list_from(const std::string& bytes) {
  if (bytes.empty()) {
    return {};
  }
  const std::vector<NamedTensor> named = decode_safetensors(bytes, "a batch of another process");
  Tensors tensors(named.size());
  for (const NamedTensor& each : named) {
    tensors.at(std::stoul(each.name)) = each.tensor;
  }
  return tensors;
}

BatchChannel::BatchChannel(World& world, uint8_t kind, uint16_t lane)
    : world_(world),
      kind_(kind),
      lane_(lane),
      sender_(world.communicator(world.local_ranks().front())->on_lane(lane)),
      receiver_(world.communicator(world.local_ranks().front())->on_lane(lane)) {}

void BatchChannel::send(int process, const std::string& bytes, MessageTag tag) {
  at::Tensor message;
  if (!bytes.empty()) {
    message = at::empty({std::ssize(bytes)}, at::kByte);
    std::memcpy(message.data_ptr(), bytes.data(), bytes.size());
  }
  tag.kind = kind_;
  tag.lane = lane_;
  sender_->send(first_rank_of(world_, process), tag, std::move(message));
  ++num_sent_[process];
}

std::optional<BatchChannel::Received> BatchChannel::poll(double timeout_s) {
  Arrived arrived;
  if (!receiver_->receive_any(lane_, timeout_s, arrived, nullptr)) {
    return std::nullopt;
  }
  ++num_received_;
  Received received{world_.process_of(arrived.from), arrived.tag, ""};
  if (const at::Tensor& message = arrived.tensor; message.defined()) {
    received.bytes.assign(static_cast<const char*>(message.const_data_ptr()), message.nbytes());
  }
  return received;
}

BatchChannel::Received BatchChannel::receive() {
  std::optional<Received> received = poll(kPatienceS);
  if (!received) {
    throw Error(ErrorCode::kTimeout, "another process has not sent its batch for a day");
  }
  return std::move(*received);
}

void BatchChannel::drain() {
  std::map<int, int64_t> totals;
  for (const std::map<int, int64_t>& sent : gather(world_, num_sent_, kPatienceS)) {
    for (const auto& [process, count] : sent) {
      totals[process] += count;
    }
  }
  totals = broadcast(world_, totals, kPatienceS);
  while (num_received_ < totals[world_.process()]) {
    receive();
  }
}

}  // namespace millrace
