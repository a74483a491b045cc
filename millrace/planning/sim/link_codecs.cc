#include "millrace/planning/sim/link_codecs.h"

#include <algorithm>
#include <map>
#include <utility>

#include "millrace/base/error.h"

namespace millrace {
namespace {

// Of each link that carries any bytes between ranks, without its latency.
std::map<StageLink, double> uncompressed_link_seconds(const SimulationInput& input) {
  const LoweredSchedule& lowered = input.lowered;
  MILLRACE_CHECK(input.link_bytes.size() == lowered.links.size(), "the bytes of each link");
  std::map<StageLink, double> bytes;
  for (std::size_t i = 0; i < lowered.links.size(); ++i) {
    bytes[lowered.links[i]] = static_cast<double>(input.link_bytes[i]);
  }
  std::map<StageLink, double> seconds;
  for (std::size_t rank = 0; rank < lowered.ranks.size(); ++rank) {
    for (const Action& action : lowered.ranks[rank]) {
      const StageLink link{action.stage, action.peer_stage};
      if (action.kind == ActionKind::kSendForward && bytes[link] > 0) {
        const double bandwidth =
            input.cluster.bandwidth_between(static_cast<int>(rank), action.peer);
        seconds[link] = std::max(seconds[link], bytes[link] / bandwidth);
      }
    }
  }
  return seconds;
}

}  // namespace

LinkCodecs choose_link_codecs(const BoundaryCodec& choice, const SimulationInput& input) {
  // simulate() reports a cluster that is too small.
  if (make_link_codec(choice) == nullptr ||
      input.cluster.num_devices() < std::ssize(input.lowered.ranks)) {
    return {};
  }
  const std::map<StageLink, double> seconds = uncompressed_link_seconds(input);
  double slowest_s = 0;
  for (const auto& [link, link_s] : seconds) {
    slowest_s = std::max(slowest_s, link_s);
  }
  LinkCodecs chosen;
  for (const auto& [link, link_s] : seconds) {
    if (auto codec = make_link_codec(choice, slowest_s > 0 ? link_s / slowest_s : 1)) {
      chosen[link] = std::move(codec);
    }
  }
  return chosen;
}

Profile with_encoded_outputs(Profile profile, const BoundaryCodec& choice) {
  if (const std::shared_ptr<const Codec> codec = make_link_codec(choice)) {
    for (LayerProfile& layer : profile.layers) {
      layer.output_bytes = encoded_bytes(*codec, layer.output_bytes);
    }
  }
  return profile;
}

}  // namespace millrace
