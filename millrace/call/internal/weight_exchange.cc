#include "millrace/call/internal/weight_exchange.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <limits>
#include <utility>

#include "millrace/model/device.h"

namespace millrace::internal {
namespace {

constexpr uint8_t kSharedWeightMessage = 123;

// Returns the bucket's tensors as one new vector on the host. It is undefined if `tensors` has none
// of them, and has zeros for those that are missing.
at::Tensor pack_bucket(const WeightBucket& bucket, const StateDict& tensors) {
  Tensors pieces;
  bool has_any = false;
  for (const WeightBucket::Member& member : bucket.members) {
    const auto found = tensors.find(member.name);
    has_any = has_any || found != tensors.end();
    pieces.push_back(found == tensors.end() ? at::zeros({member.elements}, bucket.dtype)
                                            : found->second.reshape({-1}));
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

// The elements of a relayed bucket that one of its readers relays.
struct RelayedPart {
  RelayedPart(const WeightBucket& bucket, int reader) {
    const int64_t index = std::ranges::find(bucket.readers, reader) - bucket.readers.begin();
    begin = bucket.elements * index / std::ssize(bucket.readers);
    elements = bucket.elements * (index + 1) / std::ssize(bucket.readers) - begin;
  }

  at::Tensor of(const at::Tensor& whole) const {
    return whole.defined() ? whole.narrow(0, begin, elements) : whole;
  }

  int64_t begin = 0;
  int64_t elements = 0;
};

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

WeightExchange::WeightExchange(const CallProgram& program, Communicator& communicator)
    : program_(program),
      buckets_(program.weight_buckets()),
      communicator_(communicator),
      rank_(communicator.rank()),
      missing_terms_(buckets_.size()),
      is_sent_(buckets_.size()) {
  for (std::size_t index = 0; index < buckets_.size(); ++index) {
    for (const WeightBucket::Member& member : buckets_[index].members) {
      bucket_of_[member.name] = index;
    }
  }
  for (const int rank : program.ranks()) {
    for (const auto& [index, own] : program.stages_of(rank)) {
      for (const ParameterSlot& slot : own.stage.slots()) {
        if (const auto found = bucket_of_.find(slot.name); found != bucket_of_.end()) {
          ++missing_terms_[found->second];
        }
      }
    }
  }
}

bool WeightExchange::reads(const WeightBucket& bucket) const {
  return std::ranges::count(bucket.readers, rank_) > 0;
}

// Only float32 gradients are compressed.
void WeightExchange::send(int to, Hop hop, std::size_t bucket, const at::Tensor& values) {
  const MessageTag tag{kSharedWeightMessage, static_cast<int32_t>(hop),
                       static_cast<int64_t>(bucket)};
  const Codec* codec = program_.gradient_codec();
  if (codec == nullptr || hop < Hop::kGradients || !values.defined() ||
      values.scalar_type() != at::kFloat) {
    communicator_.send(to, tag, values);
    return;
  }
  const at::Tensor bytes = at::empty({codec->wire_bytes(values.numel())}, at::kByte);
  codec->encode({values.const_data_ptr<float>(), static_cast<std::size_t>(values.numel())},
                {static_cast<std::byte*>(bytes.mutable_data_ptr()), bytes.nbytes()});
  communicator_.send(to, tag, bytes);
}

at::Tensor WeightExchange::receive(int from, Hop hop, std::size_t bucket, int64_t elements) {
  const MessageTag tag{kSharedWeightMessage, static_cast<int32_t>(hop),
                       static_cast<int64_t>(bucket)};
  at::Tensor values = on_host(communicator_.receive(from, tag, nullptr, nullptr));
  const Codec* codec = program_.gradient_codec();
  if (values.defined() && codec != nullptr && hop >= Hop::kGradients &&
      buckets_[bucket].dtype == at::kFloat) {
    MILLRACE_CHECK(static_cast<int64_t>(values.nbytes()) == codec->wire_bytes(elements));
    const at::Tensor bytes = std::exchange(values, at::empty({elements}, at::kFloat));
    codec->decode({static_cast<const std::byte*>(bytes.const_data_ptr()), bytes.nbytes()},
                  {values.mutable_data_ptr<float>(), static_cast<std::size_t>(elements)});
  }
  MILLRACE_CHECK(values.defined() ? values.numel() == elements : hop >= Hop::kGradients);
  return values;
}

void WeightExchange::send_weights(const StateDict& tensors) {
  tensors_ = &tensors;
  for (std::size_t index = 0; index < buckets_.size(); ++index) {
    const WeightBucket& bucket = buckets_[index];
    if (bucket.owner != rank_) {
      continue;
    }
    const at::Tensor values = pack_bucket(bucket, tensors);
    for (const int reader : bucket.readers) {
      if (bucket.is_relayed) {
        send(reader, Hop::kWeightsToRelay, index, RelayedPart(bucket, reader).of(values));
      } else {
        send(reader, Hop::kWeights, index, values);
      }
    }
  }
  // The other readers wait for these, so they cannot wait until a layer needs them here.
  for (std::size_t index = 0; index < buckets_.size(); ++index) {
    if (buckets_[index].is_relayed && reads(buckets_[index])) {
      relay_weights(index);
    }
  }
}

void WeightExchange::relay_weights(std::size_t bucket) {
  const WeightBucket& own = buckets_[bucket];
  const at::Tensor part =
      receive(own.owner, Hop::kWeightsToRelay, bucket, RelayedPart(own, rank_).elements);
  for (const int reader : own.readers) {
    send(reader, Hop::kWeights, bucket, part);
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
    if (!bucket.is_relayed) {
      copy_weights(bucket, receive(bucket.owner, Hop::kWeights, awaited_, bucket.elements));
      continue;
    }
    Tensors parts;
    for (const int reader : bucket.readers) {
      parts.push_back(
          receive(reader, Hop::kWeights, awaited_, RelayedPart(bucket, reader).elements));
    }
    copy_weights(bucket, at::cat(parts));
  }
}

void WeightExchange::await_all_weights() { await_weights(std::numeric_limits<int>::max()); }

void WeightExchange::copy_weights(const WeightBucket& bucket, const at::Tensor& values) const {
  int64_t offset = 0;
  for (const WeightBucket::Member& member : bucket.members) {
    queue_copy(tensors_->at(member.name),
               values.narrow(0, offset, member.elements).view(member.sizes));
    offset += member.elements;
  }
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
    if (const auto found = bucket_of_.find(name);
        found != bucket_of_.end() && --missing_terms_[found->second] == 0) {
      complete.push_back(found->second);
    }
  }
  keep_terms(std::move(sums));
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
  for (const WeightBucket::Member& member : own.members) {
    terms_.erase(member.name);
  }
  if (!own.is_relayed) {
    send(own.owner, Hop::kGradients, bucket, values);
    return;
  }
  for (const int reader : own.readers) {
    const at::Tensor part = RelayedPart(own, reader).of(values);
    if (reader == rank_) {
      own_parts_[bucket] = part.defined() ? part.clone() : part;
    } else {
      send(reader, Hop::kGradients, bucket, part);
    }
  }
}

void WeightExchange::relay_gradients(std::size_t bucket) {
  const WeightBucket& own = buckets_[bucket];
  const int64_t elements = RelayedPart(own, rank_).elements;
  Tensors terms;
  for (const int reader : own.readers) {
    terms.push_back(reader == rank_ ? std::move(own_parts_.at(bucket))
                                    : receive(reader, Hop::kGradients, bucket, elements));
  }
  send(own.owner, Hop::kGradientsFromRelay, bucket, sum_of_terms(std::move(terms)));
}

// Adds the readers' terms to the owner's.
void WeightExchange::finish_gradients(std::size_t bucket) {
  const WeightBucket& own = buckets_[bucket];
  Tensors received;
  for (const int reader : own.readers) {
    received.push_back(own.is_relayed ? receive(reader, Hop::kGradientsFromRelay, bucket,
                                                RelayedPart(own, reader).elements)
                                      : receive(reader, Hop::kGradients, bucket, own.elements));
  }
  const bool is_whole = std::ranges::all_of(received, &at::Tensor::defined);
  if (own.is_relayed) {
    received = {is_whole ? at::cat(received) : at::Tensor()};
  }
  const at::Tensor sum = sum_of_terms(std::move(received));
  int64_t offset = 0;
  for (auto member = own.members.begin(); sum.defined() && member != own.members.end(); ++member) {
    const at::Tensor term = sum.narrow(0, offset, member->elements).view(member->sizes);
    offset += member->elements;
    if (const auto found = terms_.find(member->name); found != terms_.end()) {
      found->second.add_(on_device(term, found->second.device()));
    } else {
      terms_[member->name] = term.clone();
    }
  }
}

StateDict WeightExchange::sum_gradients(StateDict terms) {
  keep_terms(std::move(terms));
  for (std::size_t bucket = buckets_.size(); bucket-- > 0;) {
    send_gradients(bucket);
  }
  for (std::size_t bucket = buckets_.size(); bucket-- > 0;) {
    if (const WeightBucket& own = buckets_[bucket];
        own.has_gradient && own.is_relayed && reads(own)) {
      relay_gradients(bucket);
    }
  }
  for (std::size_t bucket = buckets_.size(); bucket-- > 0;) {
    if (buckets_[bucket].has_gradient && buckets_[bucket].owner == rank_) {
      finish_gradients(bucket);
    }
  }
  return std::exchange(terms_, {});
}

}  // namespace millrace::internal
