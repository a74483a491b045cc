#include <gmock/gmock.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <set>

#include "millrace/base/error.h"
#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/rule.h"
#include "tests/base/caught.h"
#include "tests/planning/rule/rule_world.h"
#include "tests/planning/rule/sizes_port.h"

namespace millrace {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;

struct Options {
  double density = 1;
  int64_t threshold_kib = 0;
  int64_t chunk = 4;
  int64_t warmup = 0;
  int64_t ramp = 0;
  double momentum = 0;
  double decay = 0;

  Value value() const {
    Value all = Value::map();
    all.set("density", Value::of(density));
    all.set("threshold_kib", Value::of(threshold_kib));
    all.set("chunk", Value::of(chunk));
    all.set("warmup", Value::of(warmup));
    all.set("ramp", Value::of(ramp));
    all.set("momentum", Value::of(momentum));
    all.set("decay", Value::of(decay));
    return all;
  }
};

// Draws that the weights have no part in.
Values drawn(int64_t size, int member, int64_t step) {
  const RandomKey key =
      RandomKey(5).with(static_cast<uint64_t>(member)).with(static_cast<uint64_t>(step));
  Values values;
  for (int64_t i = 0; i < size; ++i) {
    values.push_back(key.normal(static_cast<uint64_t>(i)));
  }
  return values;
}

// Sums of gradients of a quadratic with noise, over the member's samples.
double samples_of(int member, int64_t step) { return static_cast<double>((2 * member + step) % 4); }
Values gradient_of(int member, int64_t step, const Values& weights) {
  Values gradient = drawn(static_cast<int64_t>(weights.size()), member, step);
  for (std::size_t i = 0; i < weights.size(); ++i) {
    gradient[i] = samples_of(member, step) * (0.5 * weights[i] + gradient[i]);
  }
  return gradient;
}

WorldConfig config_of(int num_members, int64_t num_elements, const Options& options) {
  WorldConfig config;
  config.num_members = num_members;
  config.num_elements = num_elements;
  config.initial = drawn(num_elements, 99, 0);
  config.momentum = options.momentum;
  config.decay = options.decay;
  config.order = Order::kRandom;
  config.lr_at = [](int64_t step) { return step < 4 ? 0.1 : 0.02; };
  config.own_samples = [](int member, int64_t step) { return 1 + samples_of(member, step); };
  return config;
}

Values mean_of(RuleWorld& world, std::size_t vector) {
  const int num_members = world.config().num_members;
  Values mean(static_cast<std::size_t>(world.config().num_elements));
  for (int member = 0; member < num_members; ++member) {
    const Values values = values_of(world.port(member).own_vector(vector));
    for (std::size_t i = 0; i < mean.size(); ++i) {
      mean[i] += values[i] / num_members;
    }
  }
  return mean;
}
constexpr std::size_t kVelocity = 0;
constexpr std::size_t kCarry = 1;

// --- dense

TEST(GradientFlow, FusedOrNotDenseTrainingIsBspBitForBit) {
  for (int num_members = 1; num_members <= 4; ++num_members) {
    for (const bool is_double : {false, true}) {
      const Options options{.momentum = 0.9, .decay = 0.01};
      WorldConfig config = config_of(num_members, 700, options);
      config.is_double = is_double;
      config.num_ranges = 7;
      RuleWorld bsp("bsp", Value::map(), config);
      bsp.run(5);
      for (const int64_t threshold_kib : {0, 1, 1000}) {
        config.seed = static_cast<uint64_t>(threshold_kib + 1);
        RuleWorld world("gradient-flow", Options{.threshold_kib = threshold_kib}.value(), config);
        world.run(3);
        world.run(2);
        EXPECT_EQ(world.settled(), bsp.settled()) << num_members << " " << threshold_kib;
      }
    }
  }
}

TEST(GradientFlow, DenseMessagesAreFusedAtTheThreshold) {
  // 7 ranges of 100 elements: 400 bytes in float32, 800 in float64; 1 KiB takes 3 or 2 of them.
  for (const auto& [is_double, threshold_kib, num_messages] :
       {std::tuple{false, 0, 7}, std::tuple{false, 1, 3}, std::tuple{true, 1, 4},
        std::tuple{false, 3, 1}}) {
    WorldConfig config = config_of(2, 700, {});
    config.is_double = is_double;
    config.num_ranges = 7;
    RuleWorld world("gradient-flow", Options{.threshold_kib = threshold_kib}.value(), config);
    world.run(10);
    EXPECT_EQ(world.counts(1).reductions, 10 * num_messages) << threshold_kib;
    EXPECT_EQ(world.counts(1).reduced_elements, 7000);
  }
}

TEST(GradientFlow, PlannedMessagesAreFusedAndPartitioned) {
  WorldConfig config = config_of(2, 700, {});
  config.is_double = false;
  config.num_ranges = 7;  // of 400 bytes
  RuleWorld bsp("bsp", Value::map(), config);
  bsp.run(3);
  for (const auto& [messages, per_update] :
       {std::pair{"400/1,1200/3,1200/2", 6}, std::pair{"400/2", 2}, std::pair{"9999/3,400/5", 3},
        std::pair{"400/128,2400/1", 101}, std::pair{"400/1", 1}}) {
    Value options = Value::map();
    options.set("messages", Value::of(messages));
    RuleWorld world("gradient-flow", options, config);
    world.run(3);
    EXPECT_EQ(world.counts(1).reductions, 3 * per_update) << messages;
    EXPECT_EQ(world.settled(), bsp.settled()) << messages;
  }
}

std::unique_ptr<Rule> make(const Options& options) {
  const RuleEntry& entry = find_rule("gradient-flow");
  return entry.make({2, 0, settle_rule(entry, options.value())});
}

void ready(Rule& rule, Port& port, Range range, bool last) {
  Task task = rule.gradients_ready(port, range, last);
  task.start();
  EXPECT_TRUE(task.done());
}

void step(Rule& rule, Port& port) {
  Task task = rule.step(port);
  task.start();
  EXPECT_TRUE(task.done());
}

TEST(GradientFlow, ReductionsBeginDuringTheBackwardAndTheRestAtItsEnd) {
  const auto rule = make({.threshold_kib = 1});
  SizesPort port(0, 2, 1000);
  ready(*rule, port, {800, 1000}, false);
  EXPECT_THAT(port.notes, IsEmpty());
  ready(*rule, port, {700, 800}, false);
  EXPECT_THAT(port.notes, ElementsAre("reduce [700, 1000)"));
  ready(*rule, port, {500, 700}, false);
  ready(*rule, port, {300, 400}, false);
  ready(*rule, port, {0, 0}, true);
  EXPECT_THAT(port.notes,
              ElementsAre("reduce [700, 1000)", "reduce [500, 700)", "reduce [300, 400)"));
  step(*rule, port);
  EXPECT_EQ(port.notes.back(), "apply");
}

// --- sparse

// The rule in the paper's form, in float64: an unsent gradient is stored times the momentum.
class Oracle {
 public:
  Oracle(const Options& options, const WorldConfig& config)
      : options_(options), config_(config), weights_(config.initial), velocity_(weights_.size()) {
    history_.assign(static_cast<std::size_t>(config.num_members), velocity_);
    norms_.assign((weights_.size() + chunk() - 1) / chunk(), 0);
  }

  void update(int64_t number, double share) {
    std::vector<std::size_t> order(norms_.size());
    std::iota(order.begin(), order.end(), 0);
    std::stable_sort(order.begin(), order.end(),
                     [&](std::size_t a, std::size_t b) { return norms_[a] > norms_[b]; });
    order.resize(static_cast<std::size_t>(std::ceil(share * static_cast<double>(order.size()))));
    const std::set<std::size_t> mask(order.begin(), order.end());
    std::fill(norms_.begin(), norms_.end(), 0);
    double samples = 0;
    for (int member = 0; member < config_.num_members; ++member) {
      samples += config_.own_samples(member, number);
    }
    Values sum(weights_.size());
    for (int member = 0; member < config_.num_members; ++member) {
      Values& history = history_[static_cast<std::size_t>(member)];
      const Values gradient = config_.gradient(member, number, weights_);
      for (std::size_t i = 0; i < weights_.size(); ++i) {
        const double g =
            config_.num_members / samples * gradient[i] + options_.decay * weights_[i] + history[i];
        history[i] = mask.contains(i / chunk()) ? 0 : options_.momentum * g;
        norms_[i / chunk()] += std::abs(g);
        sum[i] += g;
      }
    }
    for (std::size_t i = 0; i < weights_.size(); ++i) {
      if (mask.contains(i / chunk())) {
        velocity_[i] = options_.momentum * velocity_[i] + sum[i] / config_.num_members;
        weights_[i] -= config_.lr_at(number) * velocity_[i];
      }
    }
  }

  const Values& weights() const { return weights_; }
  const Values& velocity() const { return velocity_; }

 private:
  std::size_t chunk() const { return static_cast<std::size_t>(options_.chunk); }

  Options options_;
  WorldConfig config_;
  Values weights_;
  Values velocity_;
  std::vector<Values> history_;
  Values norms_;
};

TEST(GradientFlow, SparseTrainingFollowsTheFormula) {
  // 43 elements: ten chunks of 4 and one of 3.
  const Options options{.density = 0.3, .chunk = 4, .momentum = 0.9, .decay = 0.01};
  for (int num_members = 1; num_members <= 4; ++num_members) {
    SCOPED_TRACE(num_members);
    WorldConfig config = config_of(num_members, 43, options);
    config.gradient = gradient_of;
    config.own_samples = [](int member, int64_t step) {
      return member == 0 ? 1 + samples_of(member, step) : samples_of(member, step);
    };
    config.num_ranges = 5;
    RuleWorld world("gradient-flow", options.value(), config);
    Oracle oracle(options, config);
    for (int64_t number = 0; number < 30; ++number) {
      world.run(1);
      oracle.update(number, 0.3);
      for (int member = 0; member < num_members; ++member) {
        EXPECT_EQ(world.weights(member), world.weights(0));
        EXPECT_LE(distance(world.weights(member), oracle.weights()), 1e-14);
        EXPECT_LE(distance(values_of(world.port(member).own_vector(kVelocity)), oracle.velocity()),
                  1e-14);
      }
    }
    EXPECT_GT(distance(mean_of(world, kCarry), Values(43)), 1e-3);
  }
}

TEST(GradientFlow, WithoutMomentumNoGradientIsLost) {
  const Options options{.density = 0.2};
  WorldConfig config = config_of(3, 50, options);
  config.lr_at = [](int64_t /*step*/) { return 0.1; };
  RuleWorld dense("bsp", Value::map(), config);
  dense.run(20);
  RuleWorld sparse("gradient-flow", options.value(), config);
  sparse.run(20);
  Values difference = sparse.settled();
  const Values carry = mean_of(sparse, kCarry);
  for (std::size_t i = 0; i < difference.size(); ++i) {
    difference[i] -= 0.1 * carry[i];
  }
  EXPECT_LE(distance(difference, dense.settled()), 1e-14);
  EXPECT_GT(distance(sparse.settled(), dense.settled()), 1e-2);
}

// The state of release 0.3: a velocity per replica and unapplied steps, all elements alike.
class EarlierState final : public RuleMemory {
 public:
  EarlierState(double velocity, double residual) : velocity_(velocity), residual_(residual) {}

  void vector(std::string_view name, Vector*& vector, int64_t size, Port& port) override {
    if (name == "velocity" || name == "residual") {
      vector = vector == nullptr ? &port.make_vector(size) : vector;
      fill(port, *vector, name == "velocity" ? velocity_ : residual_);
    }
  }
  void numbers(std::string_view /*name*/, std::vector<double>& /*values*/) override {}

 private:
  double velocity_;
  double residual_;
};

TEST(GradientFlow, AnEarlierCheckpointLosesNeitherStepsNorVelocity) {
  const Options options{.density = 0.5, .momentum = 0.5};
  WorldConfig config = config_of(2, 8, options);
  config.initial = Values(8, 10);
  config.lr_at = [](int64_t /*step*/) { return 0.5; };
  config.gradient = [](int /*member*/, int64_t /*step*/, const Values&) { return Values(8); };
  RuleWorld world("gradient-flow", options.value(), config);
  for (const int member : {0, 1}) {
    EarlierState state(2 + 4 * member, 1 + 2 * member);
    world.rule(member).keep(world.port(member), state);
  }
  // Every weight takes the mean residual, 2. The first chunk then steps by 0.5 x 2, and 0.5 x 1.
  world.run(2);
  EXPECT_THAT(world.weights(0), ElementsAre(6.5, 6.5, 6.5, 6.5, 8, 8, 8, 8));
  EXPECT_EQ(world.weights(1), world.weights(0));
  EXPECT_THAT(values_of(world.port(1).own_vector(kVelocity)), ElementsAre(1, 1, 1, 1, 4, 4, 4, 4));
}

// 0.99 of 11 chunks is all of them, by the path of packed chunks.
TEST(GradientFlow, AFullMaskIsMomentumSgdToRounding) {
  const Options options{.density = 0.99, .momentum = 0.9, .decay = 0.01};
  for (int num_members = 1; num_members <= 4; ++num_members) {
    WorldConfig config = config_of(num_members, 43, options);
    RuleWorld dense("bsp", Value::map(), config);
    dense.run(20);
    RuleWorld full("gradient-flow", options.value(), config);
    full.run(20);
    EXPECT_LE(distance(full.settled(), dense.settled()), 1e-14);
    EXPECT_EQ(full.counts(0).reduced_elements, 20 * 43);  // no norms
  }
}

TEST(GradientFlow, PackedChunksAreFusedWithoutAChangeOfBits) {
  const Options options{.density = 0.5, .chunk = 10, .momentum = 0.9};
  WorldConfig config = config_of(4, 1000, options);
  config.is_double = false;
  config.num_ranges = 20;
  RuleWorld single("gradient-flow", options.value(), config);
  single.run(10);
  Options fused_options = options;
  fused_options.threshold_kib = 1;  // 26 chunks
  config.seed = 3;
  config.in_place = true;
  RuleWorld fused("gradient-flow", fused_options.value(), config);
  fused.run(10);
  EXPECT_EQ(fused.settled(), single.settled());
  EXPECT_EQ(fused.counts(0).reduced_elements, single.counts(0).reduced_elements);
  EXPECT_GT(single.counts(0).reductions, 100);
  EXPECT_EQ(fused.counts(0).reductions, 10 * (2 + 1));
}

// lenet at 90% sparsity: at most 10% of the dense elements, the norms and one chunk.
TEST(GradientFlow, NineTenthsSparseSendsATenth) {
  constexpr int64_t kLenet = 431080;
  constexpr int64_t kChunk = 4096;
  const Options options{.density = 0.1, .threshold_kib = 64, .chunk = kChunk};
  WorldConfig config = config_of(2, kLenet, options);
  config.is_double = false;
  config.num_ranges = 8;
  config.gradient = [](int member, int64_t step, const Values& weights) {
    return Values(weights.size(), static_cast<double>(member + step));
  };
  RuleWorld world("gradient-flow", options.value(), config);
  world.run(5);
  const int64_t num_chunks = (kLenet + kChunk - 1) / kChunk;
  const int64_t sent = world.counts(0).reduced_elements;
  EXPECT_LE(sent, 5 * (kLenet / 10 + num_chunks + kChunk));
  EXPECT_GE(sent, 5 * (kLenet / 10 + num_chunks - kChunk));
}

TEST(GradientFlow, WarmUpSendsAllAndThenLessAndLess) {
  const Options options{
      .density = 0.1, .chunk = 1, .warmup = 3, .ramp = 2, .momentum = 0.5, .decay = 0.1};
  WorldConfig config = config_of(2, 10, options);
  RuleWorld world("gradient-flow", options.value(), config);
  RuleWorld dense("bsp", Value::map(), config);
  std::vector<int64_t> sent;
  for (int update = 0; update < 7; ++update) {
    const int64_t before = world.counts(0).reduced_elements;
    world.run(1);
    dense.run(1);
    sent.push_back(world.counts(0).reduced_elements - before);
    if (update < 3) {
      EXPECT_LE(distance(world.settled(), dense.settled()), 1e-15);
    }
  }
  // Norms, 10 of them, before each update that leaves something behind.
  EXPECT_THAT(sent, ElementsAre(10, 10, 10 + 10, 7 + 10, 4 + 10, 1 + 10, 1 + 10));
}

TEST(GradientFlow, SegmentsChangeNothing) {
  const Options options{.density = 0.3, .momentum = 0.9};
  const WorldConfig config = config_of(3, 43, options);
  RuleWorld once("gradient-flow", options.value(), config);
  once.run(9);
  RuleWorld thrice("gradient-flow", options.value(), config);
  thrice.run(4);
  thrice.run(0);
  thrice.run(5);
  EXPECT_EQ(thrice.settled(), once.settled());
}

TEST(GradientFlow, SizesAloneAreSentAlike) {
  const auto rule = make({.density = 0.5, .chunk = 4});
  SizesPort port(0, 2, 18);  // 5 chunks, 3 sent: the lowest
  Task begin = rule->begin(port);
  begin.start();
  ready(*rule, port, {10, 18}, false);
  EXPECT_THAT(port.notes, IsEmpty());
  ready(*rule, port, {3, 10}, false);
  ready(*rule, port, {0, 3}, false);
  ready(*rule, port, {0, 0}, true);
  step(*rule, port);
  EXPECT_THAT(port.notes, ElementsAre("reduce [0, 8)", "reduce [8, 12)", "reduce [0, 5)"));
  EXPECT_GT(port.charged, 18);
}

TEST(GradientFlow, RefusesOptionsOutsideTheirBounds) {
  const RuleEntry& entry = find_rule("gradient-flow");
  for (const auto& [key, value] :
       {std::pair{"density", Value::of(0.0)}, std::pair{"density", Value::of(1.5)},
        std::pair{"chunk", Value::of(0)}, std::pair{"threshold_kib", Value::of(-1)},
        std::pair{"warmup", Value::of(-1)}, std::pair{"ramp", Value::of(-1)},
        std::pair{"momentum", Value::of(1.0)}, std::pair{"momentum", Value::of(-0.5)},
        std::pair{"decay", Value::of(-2.0)}, std::pair{"messages", Value::of("")},
        std::pair{"messages", Value::of("8/1,8")}, std::pair{"messages", Value::of("8/0")},
        std::pair{"messages", Value::of("8k/1")}, std::pair{"messages", Value::of("8/1025")}}) {
    Value given = Value::map();
    given.set(key, value);
    const Error error = caught([&] { entry.make({2, 0, settle_rule(entry, given)}); });
    EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument) << key;
    EXPECT_THAT(error.what(), HasSubstr(std::string("rule.") + key));
  }
}

}  // namespace
}  // namespace millrace
