// Places a chain of layers on devices of unequal speed and memory, for a model whose weights then
// stay there. Device 0 keeps both ends of the chain, and every other device one run of the layers
// between. Candidates are compared by simulation. Pure functions.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/collective/boundary_codec.h"
#include "millrace/core/cluster.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"

namespace millrace {

struct PlacementRequest {
  const Profile& profile;
  const Cluster& cluster;  // its memory is what this model may use
  int64_t batch = 1;
  std::string schedule;  // of schedule/placed_schedules.h
  // Left empty, they are chosen.
  std::optional<int> microbatches{};
  std::optional<Recompute> recompute{};
  BoundaryCodec boundary_codec{};
  // Device 0 keeps so many of the first and of the last layers, if that leaves one for each other
  // device.
  int first_layers = 1;
  int last_layers = 1;
  // By layer, or empty: whether its frozen weights are streamed (weight_streaming.h).
  std::vector<bool> streamed{};
  // By device, or empty: whether it could stream. Memory that must be lacking is lacking there.
  std::vector<bool> can_stream{};
  // Whether a device's last layer is the first to stay resident. Code in Python may compute where
  // a model's head is, which must not be the host of a GPU.
  bool prefers_last_layer = false;
};

// The trained weights have gradients and two buffers of optimizer state.
struct LayerPlacement {
  std::vector<int> devices;  // by layer
  Plan plan;                 // with its memory; ranks are devices
  double step_s = 0;
  double missing_bytes = 0;          // a weighted sum over all devices; 0 if the plan fits
  std::vector<double> sent_bytes{};  // by device, in a step
  std::vector<bool> streamed{};      // as in the request
  // By layer, under an adaptive codec: the ratio of the link that leads to it, or 1.
  std::vector<int64_t> link_ratios{};
};

// One stage for each run of layers that have the same rank. A `streamed` layer starts a stage too.
Plan plan_with_ranks(const std::vector<std::string>& layers, const std::vector<int>& ranks,
                     int workers, const std::vector<bool>& streamed = {});

// Chooses the microbatches and the recomputation for layers that have their devices. Of plans that
// do not fit, it returns the one that lacks the least memory.
LayerPlacement schedule_placed_layers(const PlacementRequest& request,
                                      const std::vector<int>& devices);

// Chooses the devices too. It uses all that there are layers for.
LayerPlacement place_layers(const PlacementRequest& request);

}  // namespace millrace
