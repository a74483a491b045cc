#include "millrace/methods/gnn/internal/identity_features.h"

#include <fmt/format.h>

#include "millrace/base/random.h"

namespace millrace::gnn::internal {
namespace {

class IdentityFeatures final : public FeatureTable {
 public:
  explicit IdentityFeatures(int64_t num_nodes) : num_nodes_(num_nodes) {}

  bool is_one_hot() const { return num_nodes_ <= kMaxOneHot; }
  int64_t width() const override { return is_one_hot() ? num_nodes_ : kRandomWidth; }

  void read(std::span<const Node> nodes, float* out) const override {
    for (const Node node : nodes) {
      const RandomKey key = key_.with(static_cast<uint64_t>(node));
      for (int64_t i = 0; i < width(); ++i) {
        if (is_one_hot()) {
          *out++ = i == node ? 1.0F : 0.0F;
        } else {
          *out++ = key.uniform(i) < 0.5 ? -1.0F : 1.0F;
        }
      }
    }
  }

 private:
  static constexpr int64_t kMaxOneHot = 2048;
  static constexpr int64_t kRandomWidth = 128;

  int64_t num_nodes_;
  RandomKey key_ = RandomKey(0).with("identity features");
};

}  // namespace

void set_identity_features(int64_t num_nodes, GraphParts& parts) {
  const auto features = std::make_shared<IdentityFeatures>(num_nodes);
  parts.features = features;
  parts.feature_digest = "identity";
  RandomKey digest(0);
  for (Node node = 0; node < num_nodes; ++node) {
    digest = digest.with(parts.ids.id(node));
  }
  parts.encoding.node_digest = fmt::format("{:016x}", digest.value());
  parts.notes.push_back(
      fmt::format("found no features, so each node gets a {} vector; data.features names a table",
                  features->is_one_hot() ? "one-hot" : "random"));
}

}  // namespace millrace::gnn::internal
