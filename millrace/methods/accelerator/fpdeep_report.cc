#include <fmt/format.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "millrace/base/rate.h"
#include "millrace/base/text.h"
#include "millrace/methods/accelerator/mapping_report.h"

namespace millrace {
namespace {

using accelerator::FpdeepMapping;
using accelerator::FpgaDevice;
using accelerator::KernelSlice;
using accelerator::Network;

void add_fpga_layers(const Network& network, const FpdeepMapping& mapping, MappingReport& report) {
  TextTable table({"layer", "weights", "devices", "partition"});
  Value list = Value::list();
  for (std::size_t l = 0; l < network.layers.size(); ++l) {
    const accelerator::FpgaLayer& layer = mapping.layers[l];
    const char* partition =
        layer.partition == accelerator::FeaturePartition::kInput ? "input" : "output";
    table.row({network.layers[l].name, format_count(network.layers[l].weights()),
               fmt::format("{:.2f}", layer.devices), partition});
    Value value = Value::map();
    value.set("name", Value::of(network.layers[l].name));
    value.set("weights", Value::of(network.layers[l].weights()));
    value.set("multiplications", Value::of(network.layers[l].multiplications()));
    value.set("devices", Value::of(layer.devices));
    value.set("partition", Value::of(partition));
    list.push(std::move(value));
  }
  report.text += "\n" + table.str();
  report.json.set("layers", std::move(list));
}

// The first and the last slice; the layers between them are whole.
std::string fpga_slices_text(const Network& network, const std::vector<KernelSlice>& slices) {
  const auto text = [&network](const KernelSlice& slice) {
    const accelerator::LayerShape& layer = network.layers[slice.layer];
    return fmt::format(
        "{:.0f}% of {}",
        100 * static_cast<double>(slice.end - slice.begin) / static_cast<double>(layer.kernels()),
        layer.name);
  };
  if (slices.size() < 2) {
    return slices.empty() ? "none" : text(slices.front());
  }
  return text(slices.front()) + (slices.size() > 2 ? ", ..., " : ", ") + text(slices.back());
}

Value fpga_device_value(const FpgaDevice& device) {
  Value slices = Value::list();
  for (const KernelSlice& slice : device.slices) {
    Value entry = Value::map();
    entry.set("layer", Value::of(slice.layer));
    entry.set("kernels", Value::list({Value::of(slice.begin), Value::of(slice.end)}));
    slices.push(std::move(entry));
  }
  Value value = Value::map();
  value.set("slices", std::move(slices));
  value.set("multiplications", Value::of(device.multiplications));
  value.set("on_chip_bytes", Value::of(device.memory.on_chip_bytes()));
  value.set("hosted_bytes", Value::of(device.memory.hosted_bytes));
  value.set("off_chip_bytes", Value::of(device.memory.off_chip_bytes));
  value.set("link_bytes", Value::of(device.link_bytes));
  return value;
}

void add_fpga_devices(const Network& network, const FpdeepMapping& mapping, MappingReport& report) {
  TextTable table({"device", "layers", "on chip", "hosted weights", "off chip", "link per sample"});
  Value list = Value::list();
  for (const FpgaDevice& device : mapping.devices) {
    table.row({std::to_string(list.array.size()), fpga_slices_text(network, device.slices),
               format_bytes(device.memory.on_chip_bytes()),
               format_bytes(device.memory.hosted_bytes), format_bytes(device.memory.off_chip_bytes),
               format_bytes(device.link_bytes)});
    list.push(fpga_device_value(device));
  }
  report.text += "\n" + table.str();
  report.json.set("devices", std::move(list));
}

// In up to ten steps, of which the last is the whole chain.
void add_fpga_scaling(const Network& network, accelerator::FpgaChain chain, MappingReport& report) {
  TextTable table(
      {"devices", "max/mean load", "with whole devices", "samples/s", "speedup", "limited by"});
  Value list = Value::list();
  const int devices = chain.devices;
  const int steps = std::min(10, devices);
  for (int step = 1; step <= steps; ++step) {
    chain.devices = devices * step / steps;
    const FpdeepMapping mapping = map_fpdeep(network, chain);
    const char* limit = mapping.link_s > mapping.compute_s ? "link" : "compute";
    table.row({std::to_string(chain.devices), fmt::format("{:.3f}", mapping.imbalance),
               fmt::format("{:.3f}", mapping.whole_device_imbalance),
               format_rate(1 / mapping.period_s()), fmt::format("{:.1f}x", mapping.speedup()),
               limit});
    Value value = Value::map();
    value.set("devices", Value::of(chain.devices));
    value.set("imbalance", Value::of(mapping.imbalance));
    value.set("whole_device_imbalance", Value::of(mapping.whole_device_imbalance));
    value.set("period_s", Value::of(mapping.period_s()));
    value.set("speedup", Value::of(mapping.speedup()));
    value.set("limit", Value::of(limit));
    list.push(std::move(value));
  }
  report.text += "\nSimulated scaling:\n" + table.str();
  report.json.set("scaling", std::move(list));
}

}  // namespace

MappingReport fpdeep_report(const Network& network, const accelerator::FpgaChain& chain,
                            const FpdeepMapping& mapping) {
  MappingReport report{
      fmt::format("Simulated, not measured: FPDeep trains {} on a chain of FPGAs.\n", network.name),
      Value::map()};
  report.json.set("simulated", Value::of(true));
  report.json.set("method", Value::of("fpdeep"));
  add_fpga_layers(network, mapping, report);
  add_fpga_devices(network, mapping, report);
  add_fpga_scaling(network, chain, report);
  return report;
}

}  // namespace millrace
