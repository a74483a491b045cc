// Chooses the layers whose frozen weights are streamed, for a placement that lacks memory. Such a
// layer starts a stage. Its weights are loaded while the streamed layer before it computes, and are
// dropped afterwards (call/internal/weight_stream.h). Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/planner/layer_placement.h"

namespace millrace {

// The most frozen bytes that `device` holds at once: those of its resident layers, and of two
// streamed ones that follow each other. `devices` and `streamed` are by layer.
int64_t held_frozen_bytes(const Profile& profile, const std::vector<int>& devices,
                          const std::vector<bool>& streamed, int device);

// Streams on the devices that lack memory and that can stream, and chooses the microbatches and the
// recomputation. As many layers then stay resident as keep a device within its `resident_limits`,
// in bytes. The result may still lack memory.
LayerPlacement stream_layers(PlacementRequest request, const std::vector<int>& devices,
                             const std::vector<double>& resident_limits);

// Chooses the devices too.
LayerPlacement place_streamed_layers(const PlacementRequest& request,
                                     const std::vector<double>& resident_limits);

}  // namespace millrace
