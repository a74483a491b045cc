#include "millrace/methods/accelerator/fpdeep.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>

#include "millrace/methods/accelerator/fpga_memory.h"

namespace millrace::accelerator {
namespace {

// Cuts the kernels of all layers, in order, into ranges of equal work.
std::vector<FpgaDevice> allocate_kernels(const Network& network, int count, double mean_load) {
  std::vector<FpgaDevice> devices(count);
  double before = 0;
  for (int l = 0; l < std::ssize(network.layers); ++l) {
    const LayerShape& layer = network.layers[l];
    const auto kernels = static_cast<double>(layer.kernels());
    const double per_kernel = training_multiplications(layer) / kernels;
    int64_t begin = 0;
    for (int d = 0; d < count; ++d) {
      const double cut = d + 1 == count ? kernels : ((d + 1) * mean_load - before) / per_kernel;
      const int64_t end = std::llround(std::clamp(cut, 0.0, kernels));
      if (end > begin) {
        devices[d].slices.push_back({l, begin, end});
        devices[d].multiplications += static_cast<double>(end - begin) * per_kernel;
        begin = end;
      }
    }
    before += training_multiplications(layer);
  }
  return devices;
}

// The elements of a sample that cross a link before `kernel` of layer `l`, with their gradients.
double elements_across_cut(const Network& network, int l, FeaturePartition partition,
                           int64_t kernel) {
  const LayerShape& layer = network.layers[l];
  std::map<int, int64_t> tensors;  // by the layer that makes them
  tensors[l] = slice_elements(layer, partition, {l, 0, kernel}).output;
  tensors[layer.source] = slice_elements(layer, partition, {l, kernel, layer.kernels()}).input;
  const auto add = [&tensors](int source, int64_t elements) {
    tensors[source] = std::max(tensors[source], elements);
  };
  for (const SkipInput& skip : layer.skips) {
    add(skip.source, skip.elements);
  }
  for (const NetworkEdge& edge : network.edges()) {
    if (edge.from < l && edge.to > l) {
      add(edge.from, edge.elements);
    }
  }
  double sum = 0;
  for (const auto& [source, elements] : tensors) {
    sum += (source < 0 ? 1 : 2) * static_cast<double>(elements);
  }
  return sum;
}

// The one with less traffic on the layer's busiest link.
FeaturePartition choose_feature_partition(const Network& network, int l,
                                          const std::vector<FpgaDevice>& devices) {
  const auto peak = [&](FeaturePartition partition) {
    double most = 0;
    for (const FpgaDevice& device : devices) {
      if (!device.slices.empty() && device.slices[0].layer == l && device.slices[0].begin > 0) {
        most = std::max(most, elements_across_cut(network, l, partition, device.slices[0].begin));
      }
    }
    return most;
  };
  const bool by_input = network.layers[l].groups == 1 &&
                        peak(FeaturePartition::kInput) < peak(FeaturePartition::kOutput);
  return by_input ? FeaturePartition::kInput : FeaturePartition::kOutput;
}

// A device without work passes its traffic on.
void add_feature_traffic(const Network& network, const FpgaChain& chain, FpdeepMapping& mapping) {
  double elements = 0;
  for (int d = chain.devices - 1; d > 0; --d) {
    if (!mapping.devices[d].slices.empty()) {
      const KernelSlice& next = mapping.devices[d].slices.front();
      elements = elements_across_cut(network, next.layer, mapping.layers[next.layer].partition,
                                     next.begin);
    }
    mapping.devices[d - 1].link_bytes += elements * static_cast<double>(chain.element_bytes);
  }
}

double whole_devices_needed(const std::vector<double>& work, double load) {
  double devices = 0;
  double room = 0;
  for (const double layer : work) {
    if (layer > room) {
      devices += std::ceil(layer / load);
      room = load;
    }
    room = std::max(0.0, room - layer);
  }
  return devices;
}

double least_whole_device_load(const std::vector<double>& work, int devices, double total) {
  double low = total / devices;
  double high = total;
  for (int step = 0; step < 64; ++step) {
    const double load = (low + high) / 2;
    (whole_devices_needed(work, load) <= devices ? high : low) = load;
  }
  return high;
}

}  // namespace

double training_multiplications(const LayerShape& layer) {
  return (layer.source < 0 ? 2 : 3) * layer.multiplications();
}

FpdeepMapping map_fpdeep(const Network& network, const FpgaChain& chain) {
  std::vector<double> work(network.layers.size());
  std::ranges::transform(network.layers, work.begin(), training_multiplications);
  const double total = std::accumulate(work.begin(), work.end(), 0.0);
  const double mean_load = total / chain.devices;

  FpdeepMapping mapping{.devices = allocate_kernels(network, chain.devices, mean_load)};
  for (int l = 0; l < std::ssize(work); ++l) {
    mapping.layers.push_back(
        {work[l] / mean_load, choose_feature_partition(network, l, mapping.devices)});
  }
  add_feature_traffic(network, chain, mapping);
  assign_fpga_memory(network, chain, mapping);

  double load = 0;
  double link_bytes = 0;
  for (const FpgaDevice& device : mapping.devices) {
    load = std::max(load, device.multiplications);
    link_bytes = std::max(link_bytes, device.link_bytes);
  }
  mapping.imbalance = load / mean_load;
  mapping.whole_device_imbalance = least_whole_device_load(work, chain.devices, total) / mean_load;
  mapping.compute_s =
      load / static_cast<double>(chain.multipliers) / static_cast<double>(chain.clock_hz);
  mapping.link_s = link_bytes / static_cast<double>(chain.bandwidth_bytes_per_s);
  return mapping;
}

}  // namespace millrace::accelerator
