#include <fmt/format.h>

#include <utility>

#include "millrace/base/text.h"
#include "millrace/methods/accelerator/granularity.h"
#include "millrace/methods/accelerator/mapping_report.h"

namespace millrace {
namespace {

using accelerator::Network;
using accelerator::PipelineSegment;
using accelerator::SegmentMapping;

// Channels x rows x columns of what a layer gets from within its segment.
std::string segment_tile_text(const Network& network, const PipelineSegment& segment, int l) {
  if (l == segment.first) {
    return "-";
  }
  const accelerator::LayerShape& layer = network.layers[l];
  const accelerator::FeatureMap tile = forwarded_tile(network.layers[layer.source], layer);
  return fmt::format("{}x{}x{}", tile.channels, tile.height, tile.width);
}

std::string pipeline_segment_table(const Network& network, const SegmentMapping& mapping) {
  TextTable table({"layer", "PEs", "input tile", "depth", "organization", "hottest link", "DRAM",
                   "cycles", "limited by"});
  for (const PipelineSegment& segment : mapping.segments) {
    const bool pipelined = segment.depth() > 1;
    table.row({network.layers[segment.first].name, std::to_string(segment.pes.front()), "-",
               std::to_string(segment.depth()), pipelined ? to_string(segment.organization) : "-",
               pipelined ? format_bytes(segment.hottest_link_bytes) : "-",
               format_bytes(segment.dram_bytes), fmt::format("{:.0f}", segment.cycles),
               segment.limit});
    for (int l = segment.first + 1; l < segment.end; ++l) {
      table.row({"+ " + network.layers[l].name, std::to_string(segment.pes[l - segment.first]),
                 segment_tile_text(network, segment, l), "", "", "", "", "", ""});
    }
  }
  return table.str();
}

Value pipeline_segment_value(const Network& network, const PipelineSegment& segment) {
  Value layers = Value::list();
  for (int l = segment.first; l < segment.end; ++l) {
    Value layer = Value::map();
    layer.set("name", Value::of(network.layers[l].name));
    layer.set("pes", Value::of(segment.pes[l - segment.first]));
    if (l > segment.first) {
      layer.set("tile", Value::of(segment_tile_text(network, segment, l)));
    }
    layers.push(std::move(layer));
  }
  Value value = Value::map();
  value.set("layers", std::move(layers));
  value.set("organization", Value::of(to_string(segment.organization)));
  value.set("fine_grained", Value::of(segment.fine_grained));
  value.set("hottest_link_bytes", Value::of(segment.hottest_link_bytes));
  value.set("mean_hops", Value::of(segment.mean_hops));
  value.set("buffer_bytes", Value::of(segment.buffer_bytes));
  value.set("dram_bytes", Value::of(segment.dram_bytes));
  value.set("cycles", Value::of(segment.cycles));
  value.set("limit", Value::of(segment.limit));
  return value;
}

Value segment_mapping_value(const Network& network, const SegmentMapping& mapping) {
  Value segments = Value::list();
  for (const PipelineSegment& segment : mapping.segments) {
    segments.push(pipeline_segment_value(network, segment));
  }
  Value value = Value::map();
  value.set("cycles", Value::of(mapping.cycles()));
  value.set("dram_bytes", Value::of(mapping.dram_bytes()));
  value.set("segments", std::move(segments));
  return value;
}

}  // namespace

MappingReport pipeorgan_report(const Network& network,
                               const accelerator::PipeorganComparison& mappings) {
  const SegmentMapping& ours = mappings.pipeorgan;
  Value json = Value::map();
  json.set("simulated", Value::of(true));
  json.set("method", Value::of("pipeorgan"));
  json.set("speedup", Value::of(mappings.blocked.cycles() / ours.cycles()));
  TextTable totals({"simulated mapping", "cycles", "DRAM", "speedup over blocked"});
  const auto add = [&](const char* key, const char* label, const SegmentMapping& mapping) {
    totals.row({label, fmt::format("{:.0f}", mapping.cycles()), format_bytes(mapping.dram_bytes()),
                fmt::format("{:.3f}x", mappings.blocked.cycles() / mapping.cycles())});
    json.set(key, segment_mapping_value(network, mapping));
  };
  add("layer_by_layer", "layer by layer", mappings.layer_by_layer);
  add("blocked", "blocked pairs of layers", mappings.blocked);
  add("without_express_links", "PipeOrgan on a plain mesh", mappings.without_express_links);
  add("pipeorgan", "PipeOrgan", ours);
  return {fmt::format("Simulated, not measured: PipeOrgan runs one sample of {} on {} x {} PEs.\n"
                      "\n{}\n{}",
                      network.name, ours.array.rows, ours.array.columns,
                      pipeline_segment_table(network, ours), totals.str()),
          std::move(json)};
}

}  // namespace millrace
