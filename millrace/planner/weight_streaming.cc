#include "millrace/planner/weight_streaming.h"

#include <algorithm>
#include <cstddef>
#include <utility>

namespace millrace {
namespace {

// Orders the layers so that every prefix is spread evenly, which gives each read the time of the
// resident layers before it too. The two ends come last: an embedding is read only in part, and the
// last layer only once for both directions.
std::vector<std::size_t> spread_evenly(const std::vector<std::size_t>& layers) {
  if (layers.size() < 3) {
    return layers;
  }
  std::vector<std::size_t> order;
  std::vector<std::pair<std::size_t, std::size_t>> gaps = {{0, layers.size() - 1}};
  for (std::size_t next = 0; next < gaps.size(); ++next) {
    if (const auto [left, right] = gaps[next]; right - left > 1) {
      const std::size_t middle = (left + right) / 2;
      order.push_back(layers[middle]);
      gaps.emplace_back(left, middle);
      gaps.emplace_back(middle, right);
    }
  }
  order.push_back(layers.back());
  order.push_back(layers.front());
  return order;
}

// Makes streamed layers of the device resident while that adds at most `spare_bytes`.
void keep_layers(PlacementRequest& request, const std::vector<int>& devices, int device,
                 double spare_bytes) {
  std::vector<bool>& streamed = request.streamed;
  std::vector<std::size_t> own;
  for (std::size_t layer = 0; layer < devices.size(); ++layer) {
    if (devices[layer] == device && streamed[layer]) {
      own.push_back(layer);
    }
  }
  const auto held = [&] {
    return static_cast<double>(held_frozen_bytes(request.profile, devices, streamed, device));
  };
  const double most_bytes = held() + spare_bytes;
  std::vector<std::size_t> order = spread_evenly(own);
  if (request.prefers_last_layer && !own.empty()) {
    std::erase(order, own.back());
    order.insert(order.begin(), own.back());
  }
  for (const std::size_t layer : order) {
    streamed[layer] = false;
    streamed[layer] = held() > most_bytes;
  }
}

bool lacks_memory(const PlacementRequest& request, const LayerPlacement& placed, int device) {
  return static_cast<double>(placed.plan.memory[device].total()) >
         request.cluster.memory_of(device);
}

// Streams all layers of the devices that lack memory. Returns whether any of them is new.
bool stream_where_lacking(PlacementRequest& request, const LayerPlacement& placed) {
  const std::vector<bool> before = request.streamed;
  for (std::size_t layer = 0; layer < placed.devices.size(); ++layer) {
    const int device = placed.devices[layer];
    if (request.can_stream[device] && lacks_memory(request, placed, device) &&
        request.profile.layers[layer].frozen_bytes > 0) {
      request.streamed[layer] = true;
    }
  }
  return request.streamed != before;
}

}  // namespace

int64_t held_frozen_bytes(const Profile& profile, const std::vector<int>& devices,
                          const std::vector<bool>& streamed, int device) {
  std::vector<const LayerProfile*> held;
  std::vector<const LayerProfile*> passing;
  for (std::size_t layer = 0; layer < devices.size(); ++layer) {
    if (devices[layer] == device) {
      (streamed[layer] ? passing : held).push_back(&profile.layers[layer]);
    }
  }
  const std::size_t resident = held.size();
  int64_t most = total_frozen_bytes(held);
  for (std::size_t next = 0; next < passing.size(); ++next) {
    held.resize(resident);
    held.push_back(passing[next]);
    if (next > 0) {
      held.push_back(passing[next - 1]);
    }
    most = std::max(most, total_frozen_bytes(held));
  }
  return most;
}

LayerPlacement stream_layers(PlacementRequest request, const std::vector<int>& devices,
                             const std::vector<double>& resident_limits) {
  MILLRACE_CHECK(std::ssize(resident_limits) == request.cluster.num_devices() &&
                 request.can_stream.size() == resident_limits.size());
  LayerPlacement placed = schedule_placed_layers(request, devices);
  request.streamed.resize(devices.size());
  // The breadth-first order keeps more activations, so that further devices may come to lack
  // memory.
  while (stream_where_lacking(request, placed)) {
    placed = schedule_placed_layers(request, devices);
  }
  if (placed.streamed.empty()) {
    return placed;
  }
  for (int device = 0; device < std::ssize(placed.plan.memory); ++device) {
    const double limit = std::min(resident_limits[device], request.cluster.memory_of(device));
    keep_layers(request, devices, device,
                limit - static_cast<double>(placed.plan.memory[device].total()));
  }
  request.microbatches = placed.plan.microbatches;
  request.recompute = placed.plan.recompute;
  return schedule_placed_layers(request, devices);
}

// A device that cannot stream was filled without the breadth-first order in mind. It gives layers
// to one that can.
LayerPlacement place_streamed_layers(const PlacementRequest& request,
                                     const std::vector<double>& resident_limits) {
  LayerPlacement placed = place_layers(request);
  const auto taker = std::ranges::find(request.can_stream, true);
  if (placed.missing_bytes == 0 || taker == request.can_stream.end()) {
    return placed;
  }
  std::vector<int> devices = placed.devices;
  placed = stream_layers(request, devices, resident_limits);
  for (std::size_t layer = devices.size(); !placed.streamed.empty() && layer-- > 0;) {
    if (!request.can_stream[devices[layer]] && lacks_memory(request, placed, devices[layer])) {
      devices[layer] = static_cast<int>(taker - request.can_stream.begin());
      placed = stream_layers(request, devices, resident_limits);
    }
  }
  return placed;
}

}  // namespace millrace
