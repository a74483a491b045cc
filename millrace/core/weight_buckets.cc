#include "millrace/core/weight_buckets.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <map>
#include <ranges>
#include <tuple>
#include <utility>

namespace millrace {
namespace {

constexpr int64_t kSmallestBucketBytes = 16 << 10;
constexpr int64_t kLargestBucketBytes = 1 << 20;

// The weights that the same processes read.
struct ReaderGroup {
  int64_t bytes = 0;
  std::map<int, int64_t> owned_bytes;  // by owner
  std::map<int, int64_t> sent_bytes;   // by process; it receives as many bytes of gradients
  std::vector<std::size_t> relayable;  // buckets of the owners that would send too much
  bool is_ring = false;
  double script_pause = 0;  // the share of the ring's weights before the script sends any
  int64_t routed_bytes = 0;
};

int64_t bytes_of_weight(const SharedWeight& weight) {
  return weight.elements * weight.element_bytes;
}

std::vector<int> readers_beside_owner(const SharedWeight& weight) {
  std::vector<int> readers = weight.readers;
  std::erase(readers, weight.owner);
  return readers;
}

// Lets one reader, or the owner, send to all others.
void route_through(int hub, const std::vector<int>& readers, WeightBucket& bucket) {
  std::vector<BucketRoute::Hop> hops;
  for (const int reader : readers) {
    hops.insert(reader == hub ? hops.begin() : hops.end(),
                {reader == hub ? bucket.owner : hub, reader});
  }
  bucket.weights = bucket.gradients = {hops};
}

// A script that owns less than the other readers has inputs to send first, for about as long.
double script_pause_of(ReaderGroup& group, int64_t readers) {
  const auto of_script = static_cast<double>(group.owned_bytes[0]);
  const double of_others = static_cast<double>(group.bytes) - of_script;
  return std::max(0.0, 1 - of_script * static_cast<double>(readers - 1) / std::max(1.0, of_others));
}

// Each reader sends to the next higher one, so that a link has one connection. During its pause,
// the script gets the weights last.
void route_around_ring(ReaderGroup& group, WeightBucket& bucket) {
  std::vector<int> readers = bucket.weights.receivers_from(bucket.owner);
  const auto in_order = [&] {
    BucketRoute route;
    for (const int reader : readers) {
      route.hops.push_back({route.hops.empty() ? bucket.owner : route.hops.back().to, reader});
    }
    return route;
  };
  std::ranges::rotate(readers, std::ranges::upper_bound(readers, bucket.owner));
  bucket.gradients = in_order();
  if (static_cast<double>(group.routed_bytes) <
      group.script_pause * static_cast<double>(group.bytes)) {
    std::ranges::stable_partition(readers, [](int each) { return each != 0; });
  }
  group.routed_bytes += bucket.bytes;
  bucket.weights = in_order();
  bucket.is_in_ring = true;
}

// Whether there are so many buckets that filling a ring takes a small part of the time. Sending
// directly would then overload an owner, or let many connections compete for each link.
bool suits_ring(const ReaderGroup& group, int64_t readers, int64_t bucket_bytes) {
  constexpr int64_t kLeastBucketsPerReader = 8;
  return (readers > 2 || std::ranges::max(std::views::values(group.sent_bytes)) > group.bytes) &&
         group.bytes >= kLeastBucketsPerReader * readers * bucket_bytes;
}

// Routes the buckets of rings. The owners of a layer's slices take turns, so that all links are
// busy at once. `groups` has that of each bucket.
std::vector<WeightBucket> with_rings(std::vector<WeightBucket> buckets,
                                     const std::vector<ReaderGroup*>& groups) {
  std::map<std::pair<int, int>, double> counts;  // by layer and owner
  for (const WeightBucket& bucket : buckets) {
    ++counts[{bucket.first_layer, bucket.owner}];
  }
  std::map<std::pair<int, int>, double> earlier;
  std::multimap<std::pair<int, double>, std::size_t> order;
  for (std::size_t index = 0; index < buckets.size(); ++index) {
    const std::pair key(buckets[index].first_layer, buckets[index].owner);
    const double start = key.second == 0 ? groups[index]->script_pause : 0;
    const double progress = std::lerp(start, 1.0, earlier[key]++ / counts[key]);
    order.emplace(std::pair(key.first, groups[index]->is_ring ? progress : 0), index);
  }
  std::vector<WeightBucket> ordered;
  for (const std::size_t index : std::views::values(order)) {
    if (groups[index]->is_ring) {
      route_around_ring(*groups[index], buckets[index]);
    }
    ordered.push_back(std::move(buckets[index]));
  }
  return ordered;
}

// Gives buckets to the least busy reader while their owner sends more than the group's bytes, which
// every reader has to receive anyway. The first layers keep the short route, because a step waits
// for them at both ends. The script's link also carries the inputs, so it relays nothing.
void choose_hubs(ReaderGroup& group, std::vector<WeightBucket>& buckets) {
  std::map<int, int64_t>& sent = group.sent_bytes;
  // The buckets that an owner keeps are spread over their layer, so that the hubs start at once.
  std::ranges::stable_sort(group.relayable, {}, [&buckets](std::size_t index) {
    return std::pair(buckets[index].first_layer, index % buckets[index].weights.hops.size());
  });
  for (const std::size_t index : std::views::reverse(group.relayable)) {
    WeightBucket& bucket = buckets[index];
    const std::vector<int> readers = bucket.weights.receivers_from(bucket.owner);
    const int hub = std::ranges::min(
        readers, {}, [&sent](int each) { return std::pair(each == 0, sent[each]); });
    const int64_t passed_on = bucket.bytes * (std::ssize(readers) - 1);
    if (sent[bucket.owner] > group.bytes && sent[hub] + passed_on < sent[bucket.owner]) {
      route_through(hub, readers, bucket);
      sent[hub] += passed_on;
      sent[bucket.owner] -= passed_on;
    }
  }
}

}  // namespace

std::optional<int> BucketRoute::sender_to(int process) const {
  const auto found = std::ranges::find(hops, process, &Hop::to);
  return found == hops.end() ? std::nullopt : std::optional(found->from);
}

std::vector<int> BucketRoute::receivers_from(int process) const {
  std::vector<int> receivers;
  for (const Hop& hop : hops) {
    if (hop.from == process) {
      receivers.push_back(hop.to);
    }
  }
  return receivers;
}

std::size_t turn_of_bucket(const WeightBucket& bucket, std::size_t index, const BucketRoute& route,
                           int process) {
  const auto own = std::ranges::find(route.hops, process, &BucketRoute::Hop::to);
  const auto distance = own == route.hops.end() ? 0 : own - route.hops.begin() + 1;
  return index + (bucket.is_in_ring ? distance * route.hops.size() : 0);
}

int64_t bucket_bytes_for(double bytes_per_s) {
  constexpr double kBucketS = 0.01;
  // A power of two, so that the noise of a measurement seldom changes it.
  return static_cast<int64_t>(std::bit_floor(static_cast<uint64_t>(
      std::clamp<double>(kBucketS * bytes_per_s, kSmallestBucketBytes, kLargestBucketBytes))));
}

std::vector<WeightBucket> make_weight_buckets(std::vector<SharedWeight> weights,
                                              int64_t bucket_bytes, bool allows_rings,
                                              int64_t most_buckets) {
  std::map<std::vector<int>, ReaderGroup> groups;
  int64_t all_bytes = 0;
  for (const SharedWeight& weight : weights) {
    ReaderGroup& group = groups[weight.readers];
    const int64_t bytes = bytes_of_weight(weight);
    all_bytes += bytes;
    group.bytes += bytes;
    group.owned_bytes[weight.owner] += bytes;
    group.sent_bytes[weight.owner] += bytes * std::ssize(readers_beside_owner(weight));
  }
  bucket_bytes = bucket_bytes > 0 ? bucket_bytes : kLargestBucketBytes;
  for (auto& [readers, group] : groups) {
    group.is_ring = allows_rings && suits_ring(group, std::ssize(readers), bucket_bytes);
    group.script_pause = script_pause_of(group, std::ssize(readers));
  }
  bucket_bytes = std::max(bucket_bytes, all_bytes / most_buckets);
  std::ranges::stable_sort(weights, {}, &SharedWeight::first_layer);
  std::vector<WeightBucket> buckets;
  std::vector<ReaderGroup*> groups_of_buckets;
  std::map<std::tuple<int, const ReaderGroup*, bool, int>, std::size_t> open;  // those with room
  for (const SharedWeight& weight : weights) {
    ReaderGroup& group = groups.at(weight.readers);
    const std::vector<int> readers = readers_beside_owner(weight);
    const bool may_relay = !group.is_ring && readers.size() > 1 &&
                           group.sent_bytes[weight.owner] > std::max(group.bytes, bucket_bytes);
    // Each reader should be able to relay an equal part.
    const int64_t parts = may_relay ? std::ssize(readers) : 1;
    const int64_t capacity = std::min(bucket_bytes, group.owned_bytes[weight.owner] / parts + 1);
    int64_t begin = 0;
    do {
      const auto [place, is_new] = open.try_emplace(
          {weight.owner, &group, weight.has_gradient, weight.dtype}, buckets.size());
      if (is_new) {
        buckets.push_back({.owner = weight.owner,
                           .has_gradient = weight.has_gradient,
                           .dtype = weight.dtype,
                           .first_layer = weight.first_layer});
        route_through(weight.owner, readers, buckets.back());
        groups_of_buckets.push_back(&group);
      }
      if (is_new && may_relay) {
        group.relayable.push_back(place->second);
      }
      WeightBucket& bucket = buckets[place->second];
      const int64_t room = (capacity - bucket.bytes - 1) / weight.element_bytes + 1;
      const int64_t elements = std::min(room, weight.elements - begin);
      bucket.slices.push_back({weight.name, weight.begin + begin, elements});
      bucket.elements += elements;
      bucket.bytes += elements * weight.element_bytes;
      begin += elements;
      if (bucket.bytes >= capacity) {
        open.erase(place);
      }
    } while (begin < weight.elements);
  }
  for (ReaderGroup& group : std::views::values(groups)) {
    choose_hubs(group, buckets);
  }
  return with_rings(std::move(buckets), groups_of_buckets);
}

}  // namespace millrace
