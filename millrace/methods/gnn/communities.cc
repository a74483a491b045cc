#include "millrace/methods/gnn/communities.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <numbers>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/random.h"
#include "millrace/methods/gnn/internal/graph_builder.h"

namespace millrace::gnn {
namespace {

class NoisyPatterns final : public FeatureTable {
 public:
  NoisyPatterns(const CommunityOptions& options, const RandomKey& key, std::vector<int32_t> labels)
      : width_(options.features),
        noise_per_unit_(static_cast<float>(options.noise * std::numbers::sqrt3 * 0x1p-31)),
        noise_key_(key.with("noise")),
        labels_(std::move(labels)),
        patterns_(options.classes * width_) {
    const RandomKey pattern_key = key.with("patterns");
    for (std::size_t i = 0; i < patterns_.size(); ++i) {
      patterns_[i] = static_cast<float>(pattern_key.normal(i) / std::sqrt(width_));
    }
  }

  int64_t width() const override { return width_; }

  void read(std::span<const Node> nodes, float* out) const override {
    for (const Node node : nodes) {
      const float* pattern = patterns_.data() + labels_.at(node) * width_;
      std::array<uint32_t, 4> draws = {};
      for (int64_t i = 0; i < width_; ++i) {
        if (i % 4 == 0) {
          draws = noise_key_.block(node * width_ + i);
        }
        *out++ =
            pattern[i] + noise_per_unit_ * static_cast<float>(static_cast<int32_t>(draws[i % 4]));
      }
    }
  }

 private:
  int64_t width_;
  float noise_per_unit_;  // of a uniform int32
  RandomKey noise_key_;
  std::vector<int32_t> labels_;
  std::vector<float> patterns_;  // [classes, width]
};

template <typename T>
void check_option(const std::string& key, T value, T least, T most) {
  if (!(value >= least && value <= most)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected {} to {}, found {}", least, most, value))
        .at_key("data." + key);
  }
}

void check_community_options(const CommunityOptions& options) {
  constexpr int64_t kMaxPatternValues = 1 << 28;
  constexpr int64_t kMaxEdgeEnds = int64_t{1} << 32;
  check_option<int64_t>("nodes", options.nodes, 1, kMaxNodes);
  check_option<int64_t>("classes", options.classes, 1, std::min(options.nodes, kMaxClasses));
  check_option<int64_t>("community_size", options.community_size, 1, kMaxNodes);
  check_option<int64_t>("degree", options.degree, 0, kMaxEdgeEnds / options.nodes);
  check_option<int64_t>("features", options.features, 1,
                        std::min(kMaxFeatures, kMaxPatternValues / options.classes));
  check_option("mixing", options.mixing, 0.0, 1.0);
  check_option("noise", options.noise, 0.0, 1e6);
}

}  // namespace

LoadedGraph generate_communities(const CommunityOptions& options) {
  check_community_options(options);
  const RandomKey key = RandomKey(options.seed).with("communities");
  const RandomKey mixing_key = key.with("mixing");
  const RandomKey edge_key = key.with("edges");
  const int64_t nodes = options.nodes;
  const int64_t count = std::max(options.classes, nodes / options.community_size);
  // A community is a range of places.
  const std::vector<int64_t> node_at = permutation(key.with("order"), nodes);
  internal::GraphParts parts;
  parts.labels.resize(nodes);
  parts.edges.reserve(nodes * options.degree / 2);
  for (int64_t community = 0; community < count; ++community) {
    const int64_t begin = community * nodes / count;
    const int64_t end = (community + 1) * nodes / count;
    for (int64_t place = begin; place < end; ++place) {
      parts.labels[node_at[place]] = static_cast<int32_t>(community % options.classes);
      for (int64_t edge = std::ssize(parts.edges); edge < (place + 1) * options.degree / 2;
           ++edge) {
        const uint64_t other = mixing_key.uniform(edge) < options.mixing
                                   ? edge_key.below(edge, nodes)
                                   : begin + edge_key.below(edge, end - begin);
        parts.edges.emplace_back(node_at[place], node_at[other]);
      }
    }
  }
  parts.features = std::make_shared<NoisyPatterns>(options, key, parts.labels);
  parts.feature_digest = fmt::format("{} {} {}", options.seed, options.features, options.noise);
  return internal::build_graph(std::move(parts), options.split);
}

}  // namespace millrace::gnn
