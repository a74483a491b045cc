#include "millrace/planning/planner/memory/streaming.h"

#include <algorithm>
#include <cstddef>
#include <utility>

#include "millrace/planning/sim/held_memory.h"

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
void keep_layers(const Profile& profile, const std::vector<int>& devices, int device,
                 double spare_bytes, bool prefers_last_layer, std::vector<bool>& streamed) {
  std::vector<std::size_t> own;
  for (std::size_t layer = 0; layer < devices.size(); ++layer) {
    if (devices[layer] == device && streamed[layer]) {
      own.push_back(layer);
    }
  }
  const auto held = [&] {
    return static_cast<double>(held_frozen_bytes(profile, devices, streamed, device));
  };
  const double most_bytes = held() + spare_bytes;
  std::vector<std::size_t> order = spread_evenly(own);
  if (prefers_last_layer && !own.empty()) {
    std::erase(order, own.back());
    order.insert(order.begin(), own.back());
  }
  for (const std::size_t layer : order) {
    streamed[layer] = false;
    streamed[layer] = held() > most_bytes;
  }
}

bool lacks_memory(const PlanRequest& request, const SimulatedPlan& placed, int device) {
  return static_cast<double>(placed.plan.memory[device].total()) >
         request.cluster.memory_of(device);
}

// Streams all layers of the devices that lack memory. Returns whether any of them is new.
bool stream_where_lacking(const PlanRequest& request, const SimulatedPlan& placed,
                          std::vector<bool>& streamed) {
  const std::vector<bool> before = streamed;
  for (std::size_t layer = 0; layer < placed.devices.size(); ++layer) {
    const int device = placed.devices[layer];
    if (request.placement.can_stream[device] && lacks_memory(request, placed, device) &&
        request.profile.layers[layer].frozen_bytes > 0) {
      streamed[layer] = true;
    }
  }
  return streamed != before;
}

// Chooses the streamed layers while every layer keeps its device.
SimulatedPlan stream_in_place(PlanRequest request, const std::vector<int>& devices,
                              const StreamingOptions& options) {
  SimulatedPlan placed = schedule_placed_layers(request, devices);
  std::vector<bool> streamed(devices.size());
  // The breadth-first order keeps more activations, so that further devices may come to lack
  // memory.
  while (stream_where_lacking(request, placed, streamed)) {
    placed = schedule_placed_layers(request, devices, streamed);
  }
  if (placed.plan.streamed_layers.empty()) {
    return placed;
  }
  for (int device = 0; device < std::ssize(placed.plan.memory); ++device) {
    const double limit =
        std::min(options.resident_limits[device], request.cluster.memory_of(device));
    keep_layers(request.profile, devices, device,
                limit - static_cast<double>(placed.plan.memory[device].total()),
                options.prefers_last_layer, streamed);
  }
  request.microbatches = placed.plan.microbatches;
  request.recompute = placed.plan.recompute;
  return schedule_placed_layers(request, devices, streamed);
}

}  // namespace

SimulatedPlan stream_weights(const PlanRequest& request, std::vector<int> devices,
                             const StreamingOptions& options) {
  const std::vector<bool>& can_stream = request.placement.can_stream;
  const auto taker = std::ranges::find(can_stream, true);
  MILLRACE_CHECK(std::ssize(options.resident_limits) == request.workers &&
                 std::ssize(can_stream) == request.workers && taker != can_stream.end());
  SimulatedPlan placed = stream_in_place(request, devices, options);
  if (!options.moves_layers) {
    return placed;
  }
  // A device that cannot stream was filled without the breadth-first order in mind.
  for (std::size_t layer = devices.size(); !placed.plan.streamed_layers.empty() && layer-- > 0;) {
    if (!can_stream[devices[layer]] && lacks_memory(request, placed, devices[layer])) {
      devices[layer] = static_cast<int>(taker - can_stream.begin());
      placed = stream_in_place(request, devices, options);
    }
  }
  return placed;
}

}  // namespace millrace
