// PipeOrgan's spatial organizations: which PEs run which layer of a segment.
#pragma once

#include <vector>

#include "millrace/methods/accelerator/hardware.h"

namespace millrace::accelerator {

enum class SpatialOrganization { kBlocked1d, kBlocked2d, kStriped, kCheckerboard };
const char* to_string(SpatialOrganization organization);

// By layer: its PEs, numbered row by row. They hold consecutive shares of its feature maps.
using PePlacement = std::vector<std::vector<int>>;

// At least one PE each, so that the slowest layer is as fast as possible. There must be enough.
std::vector<int> divide_pes(const std::vector<double>& work, int pes);

// `counts` add up to the array's size.
PePlacement place_layers(const std::vector<int>& counts, SpatialOrganization organization,
                         const PeArray& array);

}  // namespace millrace::accelerator
