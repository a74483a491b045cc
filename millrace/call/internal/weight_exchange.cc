#include "millrace/call/internal/weight_exchange.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <limits>
#include <map>
#include <ranges>
#include <utility>

#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/runtime/failure.h"

namespace millrace::internal {
namespace {

constexpr uint16_t kFirstRelayLane = 8;

at::ScalarType dtype_of(const WeightBucket& bucket) {
  return static_cast<at::ScalarType>(bucket.dtype);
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
      weights_[slice.name].buckets.push_back(index);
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

bool WeightExchange::reads(const WeightBucket& bucket) const {
  return std::ranges::binary_search(bucket.readers, rank_);
}

// What a relay receives has a lane of its own, because another thread waits for it.
MessageTag WeightExchange::tag_of(Hop hop, std::size_t bucket) const {
  const bool is_for_relay = buckets_[bucket].hub != buckets_[bucket].owner &&
                            (hop == Hop::kWeightsToHub || hop == Hop::kGradients);
  return {.kind = hop < Hop::kGradients ? kWeightMessage : kGradientMessage,
          .stage = static_cast<int32_t>(hop),
          .microbatch = static_cast<int64_t>(bucket),
          .lane = static_cast<uint16_t>(lane_ + (is_for_relay ? kFirstRelayLane : 0))};
}

// Only float32 gradients are compressed.
void WeightExchange::send(int to, Hop hop, std::size_t bucket, const at::Tensor& values) const {
  const Codec* codec = program_.gradient_codec();
  if (codec == nullptr || hop < Hop::kGradients || !values.defined() ||
      values.scalar_type() != at::kFloat) {
    communicator_.send(to, tag_of(hop, bucket), values);
    return;
  }
  const at::Tensor bytes = at::empty({codec->wire_bytes(values.numel())}, at::kByte);
  codec->encode({values.const_data_ptr<float>(), static_cast<std::size_t>(values.numel())},
                {static_cast<std::byte*>(bytes.mutable_data_ptr()), bytes.nbytes()});
  communicator_.send(to, tag_of(hop, bucket), bytes);
}

at::Tensor WeightExchange::receive(int from, Hop hop, std::size_t bucket) const {
  const int64_t elements = buckets_[bucket].elements;
  at::Tensor values = on_host(communicator_.receive(from, tag_of(hop, bucket), nullptr, nullptr));
  const Codec* codec = program_.gradient_codec();
  if (values.defined() && codec != nullptr && hop >= Hop::kGradients &&
      dtype_of(buckets_[bucket]) == at::kFloat) {
    MILLRACE_CHECK(static_cast<int64_t>(values.nbytes()) == codec->wire_bytes(elements));
    const at::Tensor bytes = std::exchange(values, at::empty({elements}, at::kFloat));
    codec->decode({static_cast<const std::byte*>(bytes.const_data_ptr()), bytes.nbytes()},
                  {values.mutable_data_ptr<float>(), static_cast<std::size_t>(elements)});
  }
  MILLRACE_CHECK(values.defined() ? values.numel() == elements : hop >= Hop::kGradients);
  return values;
}

void WeightExchange::send_to_readers(std::size_t bucket, const at::Tensor& values) const {
  for (const int reader : buckets_[bucket].readers) {
    send(reader, Hop::kWeights, bucket, values);
  }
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
  // The owners send at the same time, so buckets arrive in the order of the bytes before them.
  std::map<int, int64_t> sent_bytes;
  std::multimap<int64_t, std::size_t> to_relay;
  for (std::size_t index = 0; index < buckets_.size(); ++index) {
    const WeightBucket& bucket = buckets_[index];
    if (bucket.owner == rank_ && bucket.hub == rank_) {
      send_to_readers(index, pack_bucket(bucket, tensors));
    } else if (bucket.owner == rank_) {
      send(bucket.hub, Hop::kWeightsToHub, index, pack_bucket(bucket, tensors));
    } else if (bucket.hub == rank_) {
      to_relay.emplace(sent_bytes[bucket.owner], index);
    }
    sent_bytes[bucket.owner] +=
        bucket.bytes * (bucket.hub == bucket.owner ? std::ssize(bucket.readers) : 1);
  }
  for (const std::size_t index : std::views::values(to_relay)) {
    relay([this, index] {
      send_to_readers(index, receive(buckets_[index].owner, Hop::kWeightsToHub, index));
    });
  }
}

void WeightExchange::await_weights(int layer) {
  for (;
       tensors_ != nullptr && awaited_ < buckets_.size() && buckets_[awaited_].first_layer <= layer;
       ++awaited_) {
    const WeightBucket& bucket = buckets_[awaited_];
    if (!reads(bucket)) {
      continue;
    }
    const at::Tensor values = receive(bucket.hub, Hop::kWeights, awaited_);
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
  if (!own.has_gradient || !reads(own) || is_sent_[bucket]) {
    return;
  }
  is_sent_[bucket] = true;
  const at::Tensor values = pack_bucket(own, terms_);
  for (const WeightBucket::Slice& slice : own.slices) {
    if (Weight& weight = weights_.at(slice.name); ++weight.num_sent == weight.buckets.size()) {
      terms_.erase(slice.name);
    }
  }
  if (own.hub != rank_) {
    send(own.hub, Hop::kGradients, bucket, values);
    return;
  }
  relay([this, bucket, values] {
    send(buckets_[bucket].owner, Hop::kGradientsFromHub, bucket, sum_of_readers(bucket, values));
  });
}

// `own` is the term of this process, if it is a reader.
at::Tensor WeightExchange::sum_of_readers(std::size_t bucket, const at::Tensor& own) const {
  Tensors terms;
  for (const int reader : buckets_[bucket].readers) {
    terms.push_back(reader == rank_ ? own : receive(reader, Hop::kGradients, bucket));
  }
  return sum_of_terms(std::move(terms));
}

// Adds the readers' terms to the owner's.
void WeightExchange::finish_gradients(std::size_t bucket) {
  const WeightBucket& own = buckets_[bucket];
  const at::Tensor sum = own.hub == rank_ ? sum_of_readers(bucket, {})
                                          : receive(own.hub, Hop::kGradientsFromHub, bucket);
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
  return std::exchange(terms_, {});
}

}  // namespace millrace::internal
