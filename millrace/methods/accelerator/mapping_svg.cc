#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <string_view>

#include "millrace/base/rate.h"
#include "millrace/base/text.h"
#include "millrace/core/report/internal/escape.h"
#include "millrace/methods/accelerator/mapping_report.h"

namespace millrace {
namespace {

using accelerator::Network;
using accelerator::PeArray;
using accelerator::PipelineSegment;

constexpr double kMappingMargin = 16;
constexpr double kMappingLine = 18;    // the height of a line of text
constexpr double kMappingPanel = 384;  // the side of a PE array

const char* mapped_layer_colour(int layer) {
  constexpr std::array kColours = {"#9ecae1", "#fdd0a2", "#a1d99b", "#dadaeb",
                                   "#fee391", "#d9d9d9", "#99d8c9", "#f1b6da"};
  return kColours[static_cast<std::size_t>(layer) % kColours.size()];
}

class MappingCanvas {
 public:
  void text(double x, double y, std::string_view words) {
    body_ += fmt::format("<text x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n", x, y + 12,
                         internal::escape_markup(words));
  }
  void box(double x, double y, double width, double height, const char* colour) {
    body_ += fmt::format(
        "<rect x=\"{:.1f}\" y=\"{:.1f}\" width=\"{:.1f}\" height=\"{:.1f}\" fill=\"{}\"/>\n", x, y,
        width, height, colour);
  }
  // `heat` is from 0 to 1. The link bends to its left by `bend` times its length.
  void link(double x, double y, double dx, double dy, double bend, double heat) {
    body_ += fmt::format(
        "<path d=\"M{:.1f} {:.1f}q{:.1f} {:.1f} {:.1f} {:.1f}\" fill=\"none\" stroke=\"#a50f15\" "
        "stroke-width=\"{:.1f}\" opacity=\"{:.2f}\"/>\n",
        x, y, dx / 2 + bend * dy, dy / 2 - bend * dx, dx, dy, 0.6 + 3 * heat, 0.35 + 0.65 * heat);
  }
  std::string svg(double width, double height) const {
    return fmt::format(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{0:.0f}\" height=\"{1:.0f}\" "
        "viewBox=\"0 0 {0:.0f} {1:.0f}\" font-family=\"sans-serif\" font-size=\"12\">\n"
        "<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{2}</svg>\n",
        width, height, body_);
  }

 private:
  std::string body_;
};

// Labels each slice that has room for its name.
void draw_fpga_work(MappingCanvas& canvas, const Network& network,
                    const accelerator::FpgaDevice& device, double x, double y, double scale) {
  for (const accelerator::KernelSlice& slice : device.slices) {
    const accelerator::LayerShape& layer = network.layers[slice.layer];
    const double width = scale * training_multiplications(layer) *
                         static_cast<double>(slice.end - slice.begin) /
                         static_cast<double>(layer.kernels());
    canvas.box(x, y, width, kMappingLine - 2, mapped_layer_colour(slice.layer));
    if (width > 7 * static_cast<double>(layer.name.size() + 1)) {
      canvas.text(x + 3, y, layer.name);
    }
    x += width;
  }
}

void draw_pe_array(MappingCanvas& canvas, const Network& network, const PipelineSegment& segment,
                   const PeArray& array, double x, double y, double hottest_bytes) {
  canvas.text(x, y,
              fmt::format("{} on {}: hottest link {}", to_string(segment.organization),
                          array.express_length > 1 ? "AMP" : "a mesh",
                          format_bytes(segment.hottest_link_bytes)));
  const double cell = kMappingPanel / std::max(array.rows, array.columns);
  const auto left = [&](int pe) { return x + cell * (pe % array.columns); };
  const auto top = [&](int pe) {
    const int row = pe / array.columns;
    return y + kMappingLine + cell * row;
  };
  const accelerator::PePlacement placement = place_layers(segment.pes, segment.organization, array);
  for (int l = 0; l < segment.depth(); ++l) {
    for (const int pe : placement[l]) {
      canvas.box(left(pe), top(pe), cell - 1, cell - 1, mapped_layer_colour(l));
    }
  }
  for (const accelerator::MeshLink& link : segment_traffic(network, segment, array).used_links()) {
    const double dx = left(link.to) - left(link.from);
    const double dy = top(link.to) - top(link.from);
    const bool express = std::abs(dx + dy) > 1.5 * cell;
    canvas.link(left(link.from) + cell / 2, top(link.from) + cell / 2, dx, dy, express ? 0.2 : 0,
                link.bytes / hottest_bytes);
  }
}

// Returns its height.
double draw_pipeline_segment(MappingCanvas& canvas, const Network& network,
                             const accelerator::PipeorganComparison& mappings,
                             const PipelineSegment& segment, double y) {
  const PeArray& mesh = mappings.blocked.array;
  const PipelineSegment blocked = simulate_segment(
      network, segment.first, segment.end, accelerator::SpatialOrganization::kBlocked1d, mesh);
  const double hottest = std::max(blocked.hottest_link_bytes, segment.hottest_link_bytes);
  const double column = kMappingPanel + kMappingMargin;
  draw_pe_array(canvas, network, blocked, mesh, kMappingMargin, y, hottest);
  draw_pe_array(canvas, network, segment, mappings.pipeorgan.array, kMappingMargin + column, y,
                hottest);
  for (int l = 0; l < segment.depth(); ++l) {
    const double x = kMappingMargin + 2 * column;
    canvas.box(x, y + (l + 1) * kMappingLine, 14, 14, mapped_layer_colour(l));
    canvas.text(x + 20, y + (l + 1) * kMappingLine, network.layers[segment.first + l].name);
  }
  return std::max(kMappingPanel, segment.depth() * kMappingLine) + 2 * kMappingLine;
}

}  // namespace

std::string fpdeep_svg(const Network& network, const accelerator::FpgaChain& chain,
                       const accelerator::FpdeepMapping& mapping) {
  constexpr double kWork = 64;  // where the columns begin
  constexpr double kMemory = 560;
  constexpr double kLink = 840;
  constexpr double kBar = 260;
  constexpr double kHeight = kMappingLine - 2;
  MappingCanvas canvas;
  canvas.text(kMappingMargin, kMappingMargin,
              fmt::format("Simulated: FPDeep trains {} at {} samples/s", network.name,
                          format_rate(1 / mapping.period_s())));
  double y = kMappingMargin + 2 * kMappingLine;
  canvas.text(kMappingMargin, y, "device");
  canvas.text(kWork, y, "work, by layer");
  canvas.text(kMemory, y, "on chip: own weights, hosted ones, features");
  canvas.text(kLink, y, "use of the link to the next device");
  const double most_work =
      std::ranges::max(mapping.devices, {}, &accelerator::FpgaDevice::multiplications)
          .multiplications;
  const double link_bytes = static_cast<double>(chain.bandwidth_bytes_per_s) * mapping.period_s();
  for (std::size_t d = 0; d < mapping.devices.size(); ++d) {
    const accelerator::FpgaDevice& device = mapping.devices[d];
    y += kMappingLine;
    canvas.text(kMappingMargin, y, std::to_string(d));
    draw_fpga_work(canvas, network, device, kWork, y, (kMemory - kWork - 20) / most_work);
    const accelerator::FpgaMemory& memory = device.memory;
    const double scale = kBar / static_cast<double>(chain.memory_bytes);
    canvas.box(kMemory, y, kBar, kHeight, "#f0f0f0");
    canvas.box(kMemory, y, scale * memory.on_chip_bytes(), kHeight, "#bdbdbd");
    canvas.box(kMemory, y, scale * (memory.weight_bytes + memory.hosted_bytes), kHeight, "#fd8d3c");
    canvas.box(kMemory, y, scale * memory.weight_bytes, kHeight, "#3182bd");
    canvas.box(kLink, y, kBar, kHeight, "#f0f0f0");
    canvas.box(kLink, y, kBar * device.link_bytes / link_bytes, kHeight, "#a50f15");
  }
  return canvas.svg(kLink + kBar + kMappingMargin, y + kMappingLine + kMappingMargin);
}

std::string pipeorgan_svg(const Network& network,
                          const accelerator::PipeorganComparison& mappings) {
  MappingCanvas canvas;
  canvas.text(kMappingMargin, kMappingMargin,
              fmt::format("Simulated: the pipelined segments of {}, in blocks (left) and by "
                          "PipeOrgan (right). Thicker links carry more; arcs are express links.",
                          network.name));
  const double top = kMappingMargin + 2 * kMappingLine;
  double y = top;
  for (const PipelineSegment& segment : mappings.pipeorgan.segments) {
    if (segment.depth() > 1) {
      y += draw_pipeline_segment(canvas, network, mappings, segment, y);
    }
  }
  if (y == top) {
    canvas.text(kMappingMargin, y, "No segment is pipelined: the layers run one after the other.");
    y += 2 * kMappingLine;
  }
  return canvas.svg(3 * kMappingPanel, y);
}

}  // namespace millrace
