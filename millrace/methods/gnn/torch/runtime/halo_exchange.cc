#include "millrace/methods/gnn/torch/runtime/halo_exchange.h"

#include <algorithm>
#include <cstddef>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/torch/runtime/partition_feed.h"
#include "millrace/model/device.h"

namespace millrace {
namespace {

MessageTag halo_tag(ActionKind sent, int32_t stage, int64_t senders_microbatch) {
  return {.kind = static_cast<uint8_t>(sent),
          .stage = stage,
          .microbatch = senders_microbatch,
          .to_stage = stage};
}

const gnn::Chunk& chunk_in_feed(const Feed& feed, int64_t microbatch) {
  const auto* partitioned = dynamic_cast<const PartitionFeed*>(&feed);
  MILLRACE_CHECK(partitioned != nullptr, "a full graph takes its batches from its data mode");
  return partitioned->chunk(microbatch);
}

StoreFormat first_input_format(const Stage& stage) {
  const TensorSpec& spec = stage.inputs().front().spec;
  return {spec.sample_elements(), spec.dtype, stage.store().device()};
}

}  // namespace

HaloExchange::HaloExchange(const Stage& stage, const gnn::Partition& partition,
                           const GraphPlan& plan, std::vector<int> ranks,
                           Communicator& communicator)
    : format_(first_input_format(stage)),
      has_gradients_(stage.inputs().front().needs_gradient),
      num_chunks_(static_cast<int>(partition.chunks.size())),
      ranks_(std::move(ranks)),
      partition_(static_cast<int>(std::ranges::find(ranks_, communicator.rank()) - ranks_.begin())),
      communicator_(&communicator),
      store_(make_embedding_store(partition, format_, plan)) {}

std::unique_ptr<Halo> HaloExchange::for_evaluation(const Feed& feed) const {
  auto exact = std::make_unique<HaloExchange>(*this);
  exact->num_chunks_ = 1;
  exact->store_ = make_embedding_store(chunk_in_feed(feed, partition_), format_, GraphPlan());
  return exact;
}

std::vector<std::pair<std::string, at::Tensor>> HaloExchange::state() const {
  return store_->state();
}

at::Tensor HaloExchange::extend(const Feed& feed, int64_t microbatch, const at::Tensor& rows) {
  return store_->sources(chunk_in_feed(feed, microbatch), rows);
}

void HaloExchange::add_gradients(const Feed& feed, int64_t microbatch, at::Tensor gradients) {
  store_->add_gradients(chunk_in_feed(feed, microbatch), std::move(gradients));
}

at::Tensor HaloExchange::take_gradients(const Feed& feed, int64_t microbatch) {
  return store_->take_gradients(chunk_in_feed(feed, microbatch));
}

Transfer HaloExchange::send_rows(const Feed& feed, const Action& action, const at::Tensor& rows) {
  const gnn::Chunk& chunk = chunk_in_feed(feed, action.first);
  Transfer total;
  for (const gnn::HaloRows& link : chunk.halo) {
    if (!link.sent.empty()) {
      total += send(action, link.peer, boundary_rows(chunk, link, rows));
    }
  }
  return total;
}

Transfer HaloExchange::send_gradients(const Feed& feed, const Action& action) {
  const gnn::Chunk& chunk = chunk_in_feed(feed, action.first);
  Transfer total;
  for (const gnn::HaloRows& link : chunk.halo) {
    if (has_gradients_ && !link.received.empty()) {
      total += send(action, link.peer, store_->take_halo_gradients(link));
    }
  }
  return total;
}

// In the order of the peers, so that sums do not depend on timing.
Transfer HaloExchange::receive(const Feed& feed, const Action& action) {
  const gnn::Chunk& chunk = chunk_in_feed(feed, action.first);
  const bool forward = is_forward_halo(action.kind);
  Transfer total;
  for (const gnn::HaloRows& link : chunk.halo) {
    if (forward && !link.received.empty()) {
      store_->put_halo_rows(link,
                            receive_from(action, link.peer, std::ssize(link.received), total));
    } else if (!forward && has_gradients_ && !link.sent.empty()) {
      store_->add_boundary_gradients(link,
                                     receive_from(action, link.peer, std::ssize(link.sent), total));
    }
  }
  return total;
}

Transfer HaloExchange::send(const Action& action, int peer, at::Tensor rows) const {
  return communicator_->send(ranks_.at(static_cast<std::size_t>(peer)),
                             halo_tag(action.kind, action.stage, action.first), std::move(rows));
}

at::Tensor HaloExchange::receive_from(const Action& action, int peer, int64_t rows,
                                      Transfer& total) const {
  const MessageTag tag = halo_tag(
      is_forward_halo(action.kind) ? ActionKind::kSendHaloForward : ActionKind::kSendHaloBackward,
      action.stage, action.first + int64_t{peer - partition_} * num_chunks_);
  const Fingerprint expected{.dtype = static_cast<uint8_t>(format_.dtype),
                             .num_dimensions = 2,
                             .sizes = {rows, format_.width}};
  Transfer transfer;
  at::Tensor tensor =
      communicator_->receive(ranks_.at(static_cast<std::size_t>(peer)), tag, &expected, &transfer);
  total += transfer;
  return on_device(std::move(tensor), format_.device);
}

}  // namespace millrace
