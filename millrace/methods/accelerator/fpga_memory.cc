#include "millrace/methods/accelerator/fpga_memory.h"

#include <algorithm>
#include <vector>

namespace millrace::accelerator {
namespace {

// The bytes that a device has yet to place.
struct FpgaDemand {
  double line_buffers = 0;
  double convolution_weights = 0;
  double linear_weights = 0;
  double saved_inputs = 0;
};

// By layer: the periods until an input row meets its gradient. Each later layer delays it by one
// window in each direction. The batch size does not matter.
std::vector<double> gradient_round_trips(const Network& network) {
  std::vector<double> periods(network.layers.size());
  double later = 0;
  for (std::size_t l = periods.size(); l-- > 0;) {
    periods[l] = network.layers[l].window_share() + later;
    later += 2 * network.layers[l].window_share();
  }
  return periods;
}

std::vector<FpgaDemand> fpga_demands(const Network& network, const FpgaChain& chain,
                                     const FpdeepMapping& mapping) {
  const auto bytes = [&chain](int64_t elements) {
    return static_cast<double>(elements) * static_cast<double>(chain.element_bytes);
  };
  const std::vector<double> round_trips = gradient_round_trips(network);
  std::vector<FpgaDemand> demands;
  for (const FpgaDevice& device : mapping.devices) {
    FpgaDemand& demand = demands.emplace_back();
    for (const KernelSlice& slice : device.slices) {
      const LayerShape& layer = network.layers[slice.layer];
      const SliceElements elements =
          slice_elements(layer, mapping.layers[slice.layer].partition, slice);
      demand.line_buffers += layer.window_share() * bytes(elements.input + elements.output);
      demand.saved_inputs += round_trips[slice.layer] * bytes(elements.input);
      (layer.is_linear ? demand.linear_weights : demand.convolution_weights) +=
          2 * bytes((slice.end - slice.begin) * layer.kernel_area());
    }
  }
  return demands;
}

// Moves as many of the `wanted` bytes as fit into `room`, and returns their number.
double take_fpga_room(double& wanted, double& room) {
  const double bytes = std::min(wanted, room);
  wanted -= bytes;
  room -= bytes;
  return bytes;
}

// Nearer hosts first. Per sample, the weights travel to their owner and the gradients back.
void balance_weights(std::vector<FpgaDemand>& demands, std::vector<double>& room,
                     std::vector<FpgaDevice>& devices) {
  const int count = static_cast<int>(devices.size());
  for (int distance = 1; distance < count; ++distance) {
    for (int owner = 0; owner < count; ++owner) {
      for (const int host : {owner - distance, owner + distance}) {
        if (host < 0 || host >= count) {
          continue;
        }
        const double bytes = take_fpga_room(demands[owner].convolution_weights, room[host]);
        devices[host].memory.hosted_bytes += bytes;
        for (int d = std::min(owner, host); bytes > 0 && d < std::max(owner, host); ++d) {
          devices[d].link_bytes += bytes;
        }
      }
    }
  }
}

}  // namespace

void assign_fpga_memory(const Network& network, const FpgaChain& chain, FpdeepMapping& mapping) {
  std::vector<FpgaDemand> demands = fpga_demands(network, chain, mapping);
  std::vector<double> room(demands.size(), static_cast<double>(chain.memory_bytes));
  for (std::size_t d = 0; d < demands.size(); ++d) {
    FpgaMemory& memory = mapping.devices[d].memory;
    memory.feature_bytes = take_fpga_room(demands[d].line_buffers, room[d]);
    memory.weight_bytes = take_fpga_room(demands[d].convolution_weights, room[d]);
  }
  balance_weights(demands, room, mapping.devices);
  for (std::size_t d = 0; d < demands.size(); ++d) {
    FpgaMemory& memory = mapping.devices[d].memory;
    FpgaDemand& left = demands[d];
    memory.feature_bytes += take_fpga_room(left.saved_inputs, room[d]);
    memory.off_chip_bytes =
        left.line_buffers + left.convolution_weights + left.linear_weights + left.saved_inputs;
  }
}

}  // namespace millrace::accelerator
