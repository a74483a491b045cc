// A profile that is measured a few layers at a time.
#include "millrace/model/layer_groups.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <atomic>

#include "millrace/runtime/profiler/internal/operator_watch.h"
#include "millrace/runtime/profiler/profile_model.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;

Profile profile_in_groups(const Model& model, const Dataset& data, int64_t group_bytes) {
  ProfileRequest request;
  request.model = &model;
  request.dataset = &data;
  request.samples = 4;
  request.busy_ranks = 2;
  request.seconds = 0;
  request.peak = false;
  request.group_bytes = group_bytes;
  return profile_model(request);
}

Model model_of_width(int64_t in, int64_t out) {
  return {"grouped", {{in}, at::kDouble}, {{out}, at::kDouble}, {}, {}, half_squared_error()};
}

// Counts its passes and the weights that are alive. Its work does not depend on `factor`, but its
// operators show it.
class WatchedLayer final : public Layer {
 public:
  struct Counts {
    std::atomic<int> backwards{0};
    std::mutex mutex;
    std::vector<c10::weak_intrusive_ptr<c10::StorageImpl>> weights;
    int64_t most_alive = 0;
  };
  WatchedLayer(std::string name, const char* kind, double factor, Counts& counts)
      : Layer(std::move(name)), kind_(kind), factor_(factor), counts_(counts) {}
  const char* kind() const override { return kind_; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs[0]; }
  std::vector<ParameterSpec> parameters() const override { return {{"w", {1}}}; }
  at::Tensor forward(const LayerContext&, at::TensorList inputs, const Tensors& weights,
                     Tensors&) const override {
    const std::lock_guard lock(counts_.mutex);
    const auto own = weights[0].storage().getWeakStorageImpl();
    std::erase_if(counts_.weights, [&](const auto& each) { return each.expired() || each == own; });
    counts_.weights.push_back(own);
    counts_.most_alive = std::max(counts_.most_alive, std::ssize(counts_.weights));
    return inputs[0].repeat({1, 10}).sum(1, true).mul(factor_);
  }
  Tensors backward_input(const LayerContext&, Tensors&, const Tensors&, const at::Tensor& grad,
                         bool need_input_gradient, Tensors&) const override {
    ++counts_.backwards;
    return need_input_gradient ? Tensors{grad} : Tensors{};
  }
  void backward_weight(const LayerContext&, const Tensors&, const Tensors&) const override {}

 private:
  const char* kind_;
  double factor_;
  Counts& counts_;
};

TEST(LayerGroups, StayWithinTheBudgetButLeaveNoSmallGroupBeforeALargeLayer) {
  EXPECT_THAT(group_layers({40, 40, 40, 1, 500, 1, 500}, 100),
              ElementsAre(ElementsAre(0, 1), ElementsAre(2, 3), ElementsAre(4), ElementsAre(5, 6)));
}

TEST(LayerGroups, GiveTheBytesOfTheWholeModelAcrossSkipEdges) {
  Model model = model_of_width(8, 4);
  model.append(linear("in", 8, 16));
  const int skipped = model.append(tanh("tanh"));
  model.append(linear("a", 16, 16));
  const int branch = model.append(linear("b", 16, 16));
  model.append(add("add"), {skipped, branch});
  model.append(linear("out", 16, 4));
  const testing::TensorData data = testing::mlp4_data(4);
  const Profile whole = profile_in_groups(model, data, 1 << 30);
  const Profile grouped = profile_in_groups(model, data, 1);
  EXPECT_EQ(grouped.layers[2].shared_stash_bytes, 4 * 16 * 8) << "tanh saved its output";
  for (std::size_t l = 0; l < whole.layers.size(); ++l) {
    for (const auto bytes : {&LayerProfile::output_bytes, &LayerProfile::parameter_bytes,
                             &LayerProfile::stash_bytes, &LayerProfile::shared_stash_bytes}) {
      EXPECT_EQ(grouped.layers[l].*bytes, whole.layers[l].*bytes) << whole.layers[l].name;
    }
    EXPECT_GT(grouped.layers[l].forward_s, 0);
    EXPECT_EQ(grouped.layers[l].input_gradient_s > 0, l > 0);
  }
  EXPECT_EQ(grouped.layers[3].forward_s, grouped.layers[2].forward_s);
}

TEST(LayerGroups, OnlyOneGroupsWeightsAreAlive) {
  WatchedLayer::Counts counts;
  Model model = model_of_width(1, 1);
  for (int l = 0; l < 6; ++l) {
    model.append(std::make_unique<WatchedLayer>("l" + std::to_string(l), "own", 1, counts));
  }
  profile_in_groups(model, testing::count_to(4), 1);
  EXPECT_EQ(counts.most_alive, 2) << "one layer in each busy rank";
}

TEST(LayerGroups, IdenticalLayersAreMeasuredOnce) {
  const std::vector<std::pair<const char*, double>> layers = {
      {"converted", 1}, {"converted", 1}, {"converted", 1}, {"converted", 2},
      {"own", 1},       {"own", 1},       {"converted", 1}};
  std::vector<WatchedLayer::Counts> counts(layers.size());
  Model model = model_of_width(1, 1);
  for (std::size_t l = 0; l < layers.size(); ++l) {
    model.append(std::make_unique<WatchedLayer>("l" + std::to_string(l), layers[l].first,
                                                layers[l].second, counts[l]));
  }
  const Profile profile = profile_in_groups(model, testing::count_to(4), 1);
  // The first has no input gradient, the fourth other arguments, and the last the loss.
  for (std::size_t l = 0; l < layers.size(); ++l) {
    EXPECT_EQ(counts[l].backwards == 0, l == 2) << l;
  }
  EXPECT_EQ(profile.layers[2].update_s, profile.layers[1].update_s);
  EXPECT_EQ(profile.layers[2].workspace_bytes, (4 * 10 + 4 + 1) * 8)
      << "the repeated input, its sums, and the factor as a tensor";
  EXPECT_EQ(profile_from(parse_json(to_json(to_value(profile)), "profile.json")), profile);
}

TEST(Workspace, IsWhatWasAliveAtOnceAndIsGone) {
  const at::Tensor input = at::zeros({100});
  internal::OperatorWatch watch;
  at::Tensor result = input.add(1);
  for (int i = 0; i < 5; ++i) {
    result = result.view({10, 10}).mul(result.view({10, 10}));
  }
  EXPECT_EQ(watch.temporary_bytes(), 400);
}

TEST(Workspace, GrowsWithTheSamplesBeyondTheParametersSize) {
  Profile profile;
  profile.layers.resize(1);
  profile.layers[0].parameter_bytes = 1000;
  profile.layers[0].workspace_bytes = 1200;
  EXPECT_EQ(with_samples(profile, 4).layers[0].workspace_bytes, 1800);
}

}  // namespace
}  // namespace millrace
