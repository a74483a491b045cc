#include "millrace/methods/accelerator/spikepipe.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <functional>
#include <limits>
#include <random>
#include <vector>

#include "tests/methods/accelerator/networks.h"

namespace millrace::accelerator {
namespace {

std::vector<LayerTasks> random_layer_tasks(std::mt19937& random) {
  std::vector<LayerTasks> layers(1 + random() % 7);
  for (LayerTasks& layer : layers) {
    layer.forward_cycles = 1 + random() % 20;
    layer.error_cycles = random() % 20;
    layer.weight_gradient_cycles = 1 + random() % 20;
    layer.memory_bytes = 1000;
    for (double* bytes : {&layer.input_bytes, &layer.input_gradient_bytes,
                          &layer.output_gradient_bytes, &layer.weight_bytes}) {
      *bytes = static_cast<double>(1 + random() % 100);
    }
  }
  return layers;
}

// Tries every set of stage boundaries.
int64_t best_whole_layer_period(const std::vector<LayerTasks>& layers, int processors) {
  int64_t best = std::numeric_limits<int64_t>::max();
  for (unsigned cuts = 0; cuts < 1U << (layers.size() - 1); ++cuts) {
    int64_t load = 0;
    int64_t slowest = 0;
    for (std::size_t l = 0; l < layers.size(); ++l) {
      load += layers[l].forward_cycles + layers[l].error_cycles + layers[l].weight_gradient_cycles;
      slowest = std::max(slowest, load);
      load = (cuts >> l & 1U) != 0 ? 0 : load;
    }
    best = std::popcount(cuts) < processors ? std::min(best, slowest) : best;
  }
  return best;
}

// Executes one period cycle by cycle.
int64_t stepped_period(const std::vector<LayerTasks>& layers, const TaskMapping& mapping,
                       int processors) {
  const int last = mapping.stages.back();
  std::vector<int64_t> own(processors, 0);
  std::vector<int64_t> ready(layers.size(), 0);
  std::vector<int64_t> left;
  for (std::size_t l = 0; l < layers.size(); ++l) {
    own[mapping.stages[l]] += layers[l].forward_cycles;
    own[mapping.errors[l]] += layers[l].error_cycles;
    left.push_back(layers[l].weight_gradient_cycles);
    for (std::size_t other = 0; other < layers.size(); ++other) {
      if (other > l && mapping.errors[other] == mapping.stages[l]) {
        ready[l] += layers[other].error_cycles;
      }
      if (mapping.stages[l] == last && mapping.stages[other] == last) {
        ready[l] += layers[other].forward_cycles;
      }
    }
  }
  int64_t cycle = 0;
  for (; std::ranges::max(left) > 0; ++cycle) {
    std::vector<bool> taken(processors, false);
    for (std::size_t l = 0; l < layers.size(); ++l) {
      const int processor = mapping.weight_gradients[l];
      if (left[l] > 0 && !taken[processor] && cycle >= std::max(own[processor], ready[l])) {
        taken[processor] = true;
        --left[l];
      }
    }
  }
  return std::max(cycle, std::ranges::max(own));
}

// Each tensor goes once from its producer to every other processor that reads it.
double bytes_of_tensors(const std::vector<LayerTasks>& layers, const TaskMapping& mapping) {
  double total = 0;
  const auto send = [&total](double bytes, int producer, int reader, int second_reader) {
    total += bytes * std::popcount((1U << reader | 1U << second_reader) & ~(1U << producer));
  };
  for (std::size_t l = 0; l < layers.size(); ++l) {
    const int previous = l == 0 ? 0 : mapping.stages[l - 1];
    const int forward = mapping.stages[l];
    const int error = mapping.errors[l];
    const int gradient = mapping.weight_gradients[l];
    send(layers[l].input_bytes, previous, forward, gradient);
    send(layers[l].output_gradient_bytes, forward, error, gradient);
    send(layers[l].input_gradient_bytes, error, previous, previous);
    send(layers[l].weight_bytes, forward, error, error);
    send(layers[l].weight_bytes, gradient, forward, forward);
  }
  return total;
}

// No period is shorter than this.
int64_t busiest_processor_cycles(const std::vector<LayerTasks>& layers, const TaskMapping& mapping,
                                 int processors) {
  std::vector<int64_t> cycles(processors, 0);
  for (std::size_t l = 0; l < layers.size(); ++l) {
    cycles[mapping.stages[l]] += layers[l].forward_cycles;
    cycles[mapping.errors[l]] += layers[l].error_cycles;
    cycles[mapping.weight_gradients[l]] += layers[l].weight_gradient_cycles;
  }
  return std::ranges::max(cycles);
}

// Visits every way to add layers to `mapping` until it has `count`.
void for_each_task_mapping(TaskMapping& mapping, std::size_t count, int processors,
                           const std::function<void()>& visit) {
  if (mapping.stages.size() == count) {
    visit();
    return;
  }
  const int previous = mapping.stages.empty() ? 0 : mapping.stages.back();
  const int last = mapping.stages.empty() ? 0 : std::min(previous + 1, processors - 1);
  for (int stage = previous; stage <= last; ++stage) {
    for (int error = previous; error <= stage; ++error) {
      for (int gradient = 0; gradient < processors; ++gradient) {
        mapping.stages.push_back(stage);
        mapping.errors.push_back(error);
        mapping.weight_gradients.push_back(gradient);
        for_each_task_mapping(mapping, count, processors, visit);
        mapping.stages.pop_back();
        mapping.errors.pop_back();
        mapping.weight_gradients.pop_back();
      }
    }
  }
}

// Model snn at batch 32, on arrays of 32 x 32.
std::vector<LayerTasks> snn_tasks(FeatureMap input, int convolutions, int64_t width, int64_t hidden,
                                  int64_t time_steps) {
  NetworkSketch net("snn", input);
  net.conv(width, 3).pool(2).conv(2 * width, 3).pool(2);
  for (int i = 2; i < convolutions; ++i) {
    net.conv(2 * width, 3);
  }
  std::vector<LayerShape>& layers = net.linear(hidden).linear(10).network.layers;
  for (std::size_t l = 1; l + 1 < layers.size(); ++l) {
    layers[l].images = time_steps;
    layers[l].takes_spikes = true;
  }
  return layer_tasks(layers, 32, {});
}

TEST(SpikepipeMapping, TheBaselineIsOptimalAndNeverFaster) {
  std::mt19937 random(1);
  for (int trial = 0; trial < 1000; ++trial) {
    SCOPED_TRACE(trial);
    const std::vector<LayerTasks> layers = random_layer_tasks(random);
    const int processors = 1 + trial % 8;
    const TaskMapping baseline = map_whole_layers(layers, processors);
    ASSERT_EQ(baseline.period_cycles, best_whole_layer_period(layers, processors));
    ASSERT_EQ(baseline.weight_gradients, baseline.stages);
    ASSERT_EQ(baseline.errors, baseline.stages);
    ASSERT_EQ(baseline.link_bytes, bytes_of_tensors(layers, baseline));
    for (const double limit : {0.0, 0.03, std::numeric_limits<double>::infinity()}) {
      const TaskMapping mapping = map_spikepipe(layers, processors, limit);
      ASSERT_LE(mapping.period_cycles, baseline.period_cycles);
      ASSERT_LE(extra_traffic(layers, baseline, mapping), limit);
      ASSERT_TRUE(std::ranges::is_sorted(mapping.stages));
      ASSERT_LT(mapping.stages.back(), processors);
      ASSERT_LT(std::ranges::max(mapping.weight_gradients), processors);
      for (std::size_t l = 0; l < layers.size(); ++l) {
        ASSERT_TRUE(mapping.errors[l] == mapping.stages[l] ||
                    (l > 0 && mapping.errors[l] == mapping.stages[l - 1]));
      }
      ASSERT_EQ(mapping.period_cycles, stepped_period(layers, mapping, processors));
      ASSERT_EQ(mapping.link_bytes, bytes_of_tensors(layers, mapping));
    }
  }
}

TEST(SpikepipeMapping, MovesOnlyTheWeightGradientThatLimitsThePeriod) {
  const std::vector<LayerTasks> layers = {
      {2, 0, 1, 0, 9, 9, 9, 9}, {10, 0, 7, 0, 2, 30, 400, 5000}, {1, 1, 1, 0, 8, 60, 700, 7}};
  EXPECT_EQ(map_whole_layers(layers, 3).period_cycles, 17);
  const TaskMapping mapping = map_spikepipe(layers, 3);
  EXPECT_EQ(mapping.period_cycles, 10);
  EXPECT_EQ(mapping.stages, (std::vector<int>{0, 1, 2}));
  // Processor 2 has time for it too, but only processor 0 has its input.
  EXPECT_EQ(mapping.weight_gradients, (std::vector<int>{0, 0, 2}));
  EXPECT_EQ(mapping.link_bytes, 2 + 30 + 400 + 5000 + 8 + 60);
}

TEST(SpikepipeMapping, MovesAnErrorTaskToThePreviousStage) {
  const std::vector<LayerTasks> layers = {
      {1, 0, 1, 100, 9, 9, 9, 9}, {5, 8, 5, 100, 2, 30, 400, 5000}, {4, 2, 4, 100, 8, 60, 7, 7}};
  const TaskMapping baseline = map_whole_layers(layers, 3);
  EXPECT_EQ(baseline.period_cycles, 18);
  const TaskMapping mapping = map_spikepipe(layers, 3);
  EXPECT_EQ(mapping.period_cycles, 10);
  EXPECT_EQ(mapping.stages, (std::vector<int>{0, 1, 2}));
  EXPECT_EQ(mapping.errors, (std::vector<int>{0, 0, 2}));
  EXPECT_EQ(mapping.weight_gradients, mapping.stages);
  EXPECT_EQ(mapping.link_bytes, 2 + 400 + 5000 + 8 + 60);
  EXPECT_EQ(extra_traffic(layers, baseline, mapping), (400 + 5000 - 30) / 400.0);
  EXPECT_EQ(mapping.gradient_delay(0), 4);
  EXPECT_EQ(mapping.gradient_delay(2), 0);
}

// The small and the medium network of `millrace bench spikepipe`, against exhaustive search.
TEST(SpikepipeMapping, FindsTheShortestPeriodAndNoSpeedupIsWithinThePapersTraffic) {
  for (const std::vector<LayerTasks>& layers :
       {snn_tasks({1, 28, 28}, 2, 8, 128, 4), snn_tasks({2, 34, 34}, 3, 32, 256, 8)}) {
    for (const int processors : {4, 5}) {
      const TaskMapping baseline = map_whole_layers(layers, processors);
      int64_t shortest = baseline.period_cycles;
      double least_traffic = 1;
      TaskMapping each;
      for_each_task_mapping(each, layers.size(), processors, [&] {
        const int64_t cycles = busiest_processor_cycles(layers, each, processors);
        if (cycles < baseline.period_cycles) {
          each.link_bytes = bytes_of_tensors(layers, each);
          shortest = std::min(shortest, cycles);
          least_traffic = std::min(least_traffic, extra_traffic(layers, baseline, each));
        }
      });
      EXPECT_EQ(map_spikepipe(layers, processors).period_cycles, shortest);
      EXPECT_GT(least_traffic, 0.005);
    }
  }
}

}  // namespace
}  // namespace millrace::accelerator
