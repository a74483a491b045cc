// Maps the training of a network to a chain of FPGAs, in simulation. Source: FPDeep (Wang, Geng,
// Li, Herbordt et al., IEEE TC 2020). The traffic and memory models are our reconstruction.
//
// The forward pass and both gradients of all layers run at once, row by row, and the chain finishes
// one sample per period. A layer gets a fraction of the devices in proportion to its work.
#pragma once

#include <vector>

#include "millrace/methods/accelerator/feature_partition.h"
#include "millrace/methods/accelerator/hardware.h"
#include "millrace/methods/accelerator/network.h"

namespace millrace::accelerator {

struct FpgaLayer {
  double devices = 0;
  FeaturePartition partition = FeaturePartition::kOutput;
};

// Weights count twice, since their gradients are stored with them.
struct FpgaMemory {
  double feature_bytes = 0;
  double weight_bytes = 0;
  double hosted_bytes = 0;  // weights of other devices
  double off_chip_bytes = 0;

  double on_chip_bytes() const { return feature_bytes + weight_bytes + hosted_bytes; }
};

struct FpgaDevice {
  std::vector<KernelSlice> slices{};
  double multiplications = 0;  // per sample
  double link_bytes = 0;       // per sample, to and from the next device
  FpgaMemory memory{};
};

struct FpdeepMapping {
  std::vector<FpgaLayer> layers{};
  std::vector<FpgaDevice> devices{};
  double imbalance = 1;  // the largest load over the mean load
  // The same if a layer gets whole devices or a device whole layers, at the best such allocation.
  double whole_device_imbalance = 1;
  double compute_s = 0;  // per sample, of the busiest device
  double link_s = 0;     // per sample, of the busiest link

  double period_s() const { return compute_s > link_s ? compute_s : link_s; }
  // Over one device.
  double speedup() const {
    return static_cast<double>(devices.size()) / imbalance * compute_s / period_s();
  }
};

// The forward pass and both gradients. The model's input needs no gradient.
double training_multiplications(const LayerShape& layer);

FpdeepMapping map_fpdeep(const Network& network, const FpgaChain& chain);

}  // namespace millrace::accelerator
