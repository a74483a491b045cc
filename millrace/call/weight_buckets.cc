#include "millrace/call/weight_buckets.h"

#include <algorithm>
#include <map>
#include <tuple>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/core/weight_relay.h"
#include "millrace/model/convert/converted.h"

namespace millrace {

std::vector<WeightBucket> make_weight_buckets(std::vector<SharedWeight> weights,
                                              const Model& model) {
  const auto& tensors = model.converted->tensors;
  std::map<std::vector<int>, int64_t> shared_bytes;
  std::map<std::pair<int, std::vector<int>>, int64_t> owned_bytes;
  for (const SharedWeight& weight : weights) {
    const auto found = tensors.find(weight.name);
    if (found == tensors.end()) {
      throw Error(ErrorCode::kInvalidArgument, "the model has no tensor " + in_quotes(weight.name));
    }
    const int64_t bytes =
        found->second.value.numel() * static_cast<int64_t>(c10::elementSize(found->second.dtype));
    shared_bytes[weight.readers] += bytes;
    owned_bytes[{weight.owner, weight.readers}] += bytes;
  }
  std::ranges::stable_sort(weights, {}, &SharedWeight::first_layer);
  std::vector<WeightBucket> buckets;
  // The buckets that still have room.
  std::map<std::tuple<int, std::vector<int>, bool, at::ScalarType>, std::size_t> open;
  for (const SharedWeight& weight : weights) {
    const auto& own = tensors.at(weight.name);
    const auto [place, is_new] = open.try_emplace(
        {weight.owner, weight.readers, weight.has_gradient, own.dtype}, buckets.size());
    if (is_new) {
      std::vector<int> readers = weight.readers;
      std::erase(readers, weight.owner);
      const bool relays = is_relayed(owned_bytes[{weight.owner, weight.readers}],
                                     shared_bytes[weight.readers], std::ssize(readers));
      buckets.push_back({weight.owner, std::move(readers), relays, weight.has_gradient, own.dtype,
                         weight.first_layer});
    }
    WeightBucket& bucket = buckets[place->second];
    bucket.members.push_back({weight.name, own.value.sizes().vec(), own.value.numel()});
    bucket.elements += own.value.numel();
    const int64_t messages = bucket.is_relayed ? std::ssize(bucket.readers) : 1;
    if (bucket.elements * static_cast<int64_t>(c10::elementSize(bucket.dtype)) >=
        messages * kWeightMessageBytes) {
      open.erase(place);
    }
  }
  return buckets;
}

}  // namespace millrace
