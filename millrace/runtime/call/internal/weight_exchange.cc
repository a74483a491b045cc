#include "millrace/runtime/call/internal/weight_exchange.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <limits>
#include <map>
#include <ranges>
#include <set>
#include <utility>

#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/runtime/stage/failure.h"

namespace millrace::internal {
namespace {

constexpr uint16_t kFirstRelayLane = 8;

at::ScalarType dtype_of(const WeightBucket& bucket) {
  return static_cast<at::ScalarType>(bucket.dtype);
}

bool is_relay(const WeightBucket& bucket, uint8_t kind, int rank) {
  return (kind == kWeightMessage ? bucket.weights : bucket.gradients).is_relay(rank);
}

// Whether a reader's gradients wait for others: for those that it adds, or for their turn in a
// ring.
bool queues_gradients(const WeightBucket& bucket, int rank) {
  return bucket.has_gradient && bucket.gradients.sender_to(rank) &&
         (bucket.is_in_ring || bucket.gradients.is_relay(rank));
}

at::Tensor slice_of(const at::Tensor& tensor, const WeightBucket::Slice& slice) {
  return tensor.view({-1}).narrow(0, slice.begin, slice.elements);
}

// Returns the bucket's slices as one new vector on the host. It is undefined if `tensors` has none
// of them, and has zeros for those that are missing.
at::Tensor pack_bucket(const WeightBucket& bucket, const StateDict& tensors) {
  Tensors pieces;
  bool has_any = false;
  for (const WeightBucket::Slice& slice : bucket.slices) {
    const auto found = tensors.find(slice.name);
    has_any = has_any || found != tensors.end();
    pieces.push_back(found == tensors.end() ? at::zeros({slice.elements}, dtype_of(bucket))
                                            : slice_of(found->second.contiguous(), slice));
  }
  if (!has_any) {
    return {};
  }
  const auto is_beside_first = [&pieces](const at::Tensor& piece) {
    return piece.device() == pieces.front().device();
  };
  return on_host(
      at::cat(std::ranges::all_of(pieces, is_beside_first) ? pieces : download_all(pieces)));
}

// Returns the sum of the defined terms, which it may overwrite. 16-bit terms are added in float32.
at::Tensor sum_of_terms(Tensors terms) {
  std::erase_if(terms, [](const at::Tensor& term) { return !term.defined(); });
  if (terms.size() < 2) {
    return terms.empty() ? at::Tensor() : terms.front();
  }
  const at::ScalarType dtype = terms.front().scalar_type();
  const at::Tensor sum = terms.front().to(c10::promoteTypes(dtype, at::kFloat));
  for (std::size_t index = 1; index < terms.size(); ++index) {
    sum.add_(terms[index]);
  }
  return sum.to(dtype);
}

}  // namespace

WeightExchange::WeightExchange(const CallProgram& program, Communicator& communicator,
                               uint16_t lane, Background& relays)
    : program_(program),
      buckets_(program.weight_buckets()),
      communicator_(communicator),
      rank_(communicator.rank()),
      lane_(lane),
      relays_(relays),
      missing_terms_(buckets_.size()),
      is_sent_(buckets_.size()) {
  for (std::size_t index = 0; index < buckets_.size(); ++index) {
    for (const WeightBucket::Slice& slice : buckets_[index].slices) {
      Weight& weight = weights_[slice.name];
      weight.buckets.push_back(index);
      if (buckets_[index].owner == rank_) {
        weight.own.begin = weight.own.elements == 0 ? slice.begin : weight.own.begin;
        weight.own.elements += slice.elements;
      }
    }
    if (queues_gradients(buckets_[index], rank_)) {
      unrelayed_[turn_of(buckets_[index].gradients, index)];
    }
  }
  for (const int rank : program.ranks()) {
    for (const auto& [index, own] : program.stages_of(rank)) {
      for (const ParameterSlot& slot : own.stage.slots()) {
        if (const auto found = weights_.find(slot.name); found != weights_.end()) {
          for (const std::size_t bucket : found->second.buckets) {
            ++missing_terms_[bucket];
          }
        }
      }
    }
  }
}

WeightExchange::~WeightExchange() {
  try {
    if (last_relay_) {
      communicator_.abort(Error(ErrorCode::kPeerLost, "a process has left a call's exchange"));
      await_relays();
    }
  } catch (...) {  // NOLINT(bugprone-empty-catch): the caller is throwing the cause already
  }
}

WeightExchange::Turn WeightExchange::turn_of(const BucketRoute& route, std::size_t bucket) const {
  return {turn_of_bucket(buckets_[bucket], bucket, route, rank_), bucket};
}

// What a relay receives has a lane of its own, because another thread waits for it.
MessageTag WeightExchange::tag_of(uint8_t kind, std::size_t bucket, bool is_for_relay) const {
  return {.kind = kind,
          .microbatch = static_cast<int64_t>(bucket),
          .lane = static_cast<uint16_t>(lane_ + (is_for_relay ? kFirstRelayLane : 0))};
}

// Only float32 gradients are compressed. A relay sends weights to itself too, for its passes.
void WeightExchange::send(int to, uint8_t kind, std::size_t bucket,
                          const at::Tensor& values) const {
  const MessageTag tag = tag_of(kind, bucket, to != rank_ && is_relay(buckets_[bucket], kind, to));
  const Codec* codec = program_.gradient_codec();
  if (codec == nullptr || kind != kGradientMessage || !values.defined() ||
      values.scalar_type() != at::kFloat) {
    communicator_.send(to, tag, values);
    return;
  }
  const at::Tensor bytes = at::empty({codec->wire_bytes(values.numel())}, at::kByte);
  codec->encode({values.const_data_ptr<float>(), static_cast<std::size_t>(values.numel())},
                {static_cast<std::byte*>(bytes.mutable_data_ptr()), bytes.nbytes()});
  communicator_.send(to, tag, bytes);
}

at::Tensor WeightExchange::receive(int from, uint8_t kind, std::size_t bucket) const {
  const int64_t elements = buckets_[bucket].elements;
  const MessageTag tag =
      tag_of(kind, bucket, from != rank_ && is_relay(buckets_[bucket], kind, rank_));
  at::Tensor values = on_host(communicator_.receive(from, tag, nullptr, nullptr));
  const Codec* codec = program_.gradient_codec();
  if (values.defined() && codec != nullptr && kind == kGradientMessage &&
      dtype_of(buckets_[bucket]) == at::kFloat) {
    MILLRACE_CHECK(static_cast<int64_t>(values.nbytes()) == codec->wire_bytes(elements));
    const at::Tensor bytes = std::exchange(values, at::empty({elements}, at::kFloat));
    codec->decode({static_cast<const std::byte*>(bytes.const_data_ptr()), bytes.nbytes()},
                  {values.mutable_data_ptr<float>(), static_cast<std::size_t>(elements)});
  }
  MILLRACE_CHECK(values.defined() ? values.numel() == elements : kind == kGradientMessage);
  return values;
}

void WeightExchange::pass_on_weights(std::size_t bucket, const at::Tensor& values) const {
  for (const int receiver : buckets_[bucket].weights.receivers_from(rank_)) {
    send(receiver, kWeightMessage, bucket, values);
  }
}

void WeightExchange::relay_weights(std::size_t bucket) {
  relay([this, bucket] {
    const at::Tensor values =
        receive(buckets_[bucket].weights.sender_to(rank_).value(), kWeightMessage, bucket);
    pass_on_weights(bucket, values);
    send(rank_, kWeightMessage, bucket, values);
  });
}

void WeightExchange::relay(std::function<void()> work) {
  last_relay_ = relays_.start([this, inner = std::move(work)] {
    try {
      inner();
    } catch (...) {
      communicator_.abort(error_of(std::current_exception()));
      throw;
    }
  });
}

void WeightExchange::await_relays() {
  if (const std::optional<int64_t> last = std::exchange(last_relay_, std::nullopt)) {
    relays_.wait(*last);
  }
}

void WeightExchange::send_weights(const StateDict& tensors) {
  tensors_ = &tensors;
  // The owners send at the same time, so a hub's buckets arrive in the order of the bytes before
  // them.
  std::map<int, int64_t> sent_bytes;
  std::multimap<int64_t, std::size_t> as_hub;
  for (std::size_t index = 0; index < buckets_.size(); ++index) {
    if (const WeightBucket& bucket = buckets_[index]; !bucket.is_in_ring) {
      if (bucket.owner == rank_) {
        pass_on_weights(index, pack_bucket(bucket, tensors));
      } else if (bucket.weights.is_relay(rank_)) {
        as_hub.emplace(sent_bytes[bucket.owner], index);
      }
      sent_bytes[bucket.owner] +=
          bucket.bytes * std::ssize(bucket.weights.receivers_from(bucket.owner));
    }
  }
  for (const std::size_t index : std::views::values(as_hub)) {
    relay_weights(index);
  }
  // In a ring, an owner's buckets wait their turn, or they would hold up those of earlier layers.
  std::set<Turn> in_ring;
  for (std::size_t index = 0; index < buckets_.size(); ++index) {
    if (buckets_[index].is_in_ring) {
      in_ring.insert(turn_of(buckets_[index].weights, index));
    }
  }
  for (const std::size_t index : std::views::values(in_ring)) {
    if (const WeightBucket& bucket = buckets_[index]; bucket.owner == rank_) {
      relay(
          [this, index, values = pack_bucket(bucket, tensors)] { pass_on_weights(index, values); });
    } else if (bucket.weights.is_relay(rank_)) {
      relay_weights(index);
    }
  }
}

void WeightExchange::await_weights(int layer) {
  for (;
       tensors_ != nullptr && awaited_ < buckets_.size() && buckets_[awaited_].first_layer <= layer;
       ++awaited_) {
    const WeightBucket& bucket = buckets_[awaited_];
    const std::optional<int> sender = bucket.weights.sender_to(rank_);
    if (!sender) {
      continue;
    }
    const at::Tensor values =
        receive(bucket.weights.is_relay(rank_) ? rank_ : *sender, kWeightMessage, awaited_);
    int64_t offset = 0;
    for (const WeightBucket::Slice& slice : bucket.slices) {
      queue_copy(slice_of(tensors_->at(slice.name), slice),
                 values.narrow(0, offset, slice.elements));
      offset += slice.elements;
    }
  }
}

void WeightExchange::await_all_weights() {
  await_weights(std::numeric_limits<int>::max());
  await_relays();
}

void WeightExchange::keep_terms(StateDict terms) {
  terms_.merge(terms);
  for (const auto& [name, term] : terms) {  // of tied weights
    const at::Tensor& sum = terms_.at(name);
    sum.add_(on_device(term, sum.device()));
  }
}

void WeightExchange::add(int /*replica*/, int /*layer*/, StateDict sums) {
  std::vector<std::size_t> complete;
  for (const auto& [name, term] : sums) {
    if (const auto found = weights_.find(name); found != weights_.end()) {
      std::ranges::copy_if(found->second.buckets, std::back_inserter(complete),
                           [this](std::size_t bucket) { return --missing_terms_[bucket] == 0; });
    }
  }
  keep_terms(std::move(sums));
  std::ranges::sort(complete, std::greater());
  for (const std::size_t bucket : complete) {
    send_gradients(bucket);
  }
}

void WeightExchange::send_gradients(std::size_t bucket) {
  const WeightBucket& own = buckets_[bucket];
  const std::optional<int> sender = own.gradients.sender_to(rank_);
  if (!own.has_gradient || !sender || is_sent_[bucket]) {
    return;
  }
  is_sent_[bucket] = true;
  const at::Tensor values = pack_bucket(own, terms_);
  for (const WeightBucket::Slice& slice : own.slices) {
    if (Weight& weight = weights_.at(slice.name); ++weight.num_sent == weight.buckets.size()) {
      terms_.erase(slice.name);
    }
  }
  if (queues_gradients(own, rank_)) {
    unrelayed_.at(turn_of(own.gradients, bucket)) = values;
    relay_gradients();
  } else {
    send(*sender, kGradientMessage, bucket, values);
  }
}

// All relays take their turns in descending order, so that none waits for one that waits for it.
void WeightExchange::relay_gradients() {
  while (!unrelayed_.empty() && unrelayed_.begin()->second) {
    const auto next = unrelayed_.extract(unrelayed_.begin());
    relay([this, bucket = next.key().second, own = next.mapped().value()] {
      send(buckets_[bucket].gradients.sender_to(rank_).value(), kGradientMessage, bucket,
           sum_of_receivers(bucket, own));
    });
  }
}

// `own` is the term of this process, if it is a reader.
at::Tensor WeightExchange::sum_of_receivers(std::size_t bucket, const at::Tensor& own) const {
  Tensors terms = {own};
  for (const int receiver : buckets_[bucket].gradients.receivers_from(rank_)) {
    terms.push_back(receive(receiver, kGradientMessage, bucket));
  }
  return sum_of_terms(std::move(terms));
}

// Adds the readers' terms to the owner's.
void WeightExchange::finish_gradients(std::size_t bucket) {
  const WeightBucket& own = buckets_[bucket];
  const at::Tensor sum = sum_of_receivers(bucket, {});
  int64_t offset = 0;
  for (auto slice = own.slices.begin(); sum.defined() && slice != own.slices.end(); ++slice) {
    at::Tensor& total = terms_[slice->name];
    total = total.defined()
                ? total.contiguous()
                : at::zeros(program_.model().converted->tensors.at(slice->name).value.sizes(),
                            dtype_of(own));
    slice_of(total, *slice).add_(on_device(sum.narrow(0, offset, slice->elements), total.device()));
    offset += slice->elements;
  }
}

StateDict WeightExchange::sum_gradients(StateDict terms) {
  keep_terms(std::move(terms));
  for (std::size_t bucket = buckets_.size(); bucket-- > 0;) {
    send_gradients(bucket);
  }
  for (std::size_t bucket = buckets_.size(); bucket-- > 0;) {
    if (buckets_[bucket].has_gradient && buckets_[bucket].owner == rank_) {
      finish_gradients(bucket);
    }
  }
  await_relays();
  for (auto& [name, sum] : terms_) {
    if (const auto found = weights_.find(name); found != weights_.end()) {
      const WeightBucket::Slice& own = found->second.own;
      sum = own.elements > 0 && own.elements < sum.numel() ? slice_of(sum.contiguous(), own).clone()
                                                           : sum;
    }
  }
  return std::exchange(terms_, {});
}

}  // namespace millrace::internal
