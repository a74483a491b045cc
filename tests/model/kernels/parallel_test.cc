// Divided kernels against the undivided ones, which the other tests compare with float64.
#include "millrace/model/kernels/parallel.h"

#include <gtest/gtest.h>

#include <thread>
#include <vector>

#include "millrace/model/kernels/random_lstm.h"
#include "millrace/model/kernels/thread_shares.h"
#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

using Floats = std::vector<float>;

int64_t num_regions = 0;

void run_on_new_threads(int64_t parts, const Threads::Part& part) {
  ++num_regions;
  std::vector<std::jthread> threads;
  for (int64_t index = 0; index < parts; ++index) {
    threads.emplace_back(part, index);
  }
}

// `compute` returns all results on the given threads.
template <typename Compute>
void expect_bits_of_one_thread(const Compute& compute) {
  const auto expected = compute(Threads());
  for (const int64_t count : {2, 3}) {
    num_regions = 0;
    EXPECT_TRUE(compute(Threads{count, &run_on_new_threads}) == expected) << count << " threads";
    EXPECT_GT(num_regions, 0) << "the work was too small to be divided";
  }
}

TEST(ParallelKernels, RangesAreAlignedAndCoverTheItems) {
  const auto ranges = [](const Work& work) {
    std::vector<int64_t> ends(4);
    for_ranges({4, &run_on_new_threads}, work,
               [&ends](WorkRange range) { ends.at(range.index) = range.end(); });
    return ends;
  };
  EXPECT_EQ(ranges({10, 1e9}), std::vector<int64_t>({2, 5, 7, 10}));
  EXPECT_EQ(ranges({20, 1e9, 8}), std::vector<int64_t>({8, 16, 20, 0}));
  EXPECT_EQ(ranges({1000, 1}), std::vector<int64_t>({1000, 0, 0, 0}));
}

TEST(ParallelKernels, SharesFollowTheThreadsSpeeds) {
  ThreadShares shares(3);
  const auto ends_after = [&shares](int calls, const std::vector<double>& speeds) {
    const Work work{1595, 1, 16};
    for (int call = 0; call < calls; ++call) {
      std::vector<double> seconds;
      for (const WorkRange& range : shares.divide(work)) {
        seconds.push_back(static_cast<double>(range.count) / speeds[range.index]);
      }
      shares.record(shares.divide(work), seconds);
    }
    std::vector<int64_t> ends;
    for (const WorkRange& range : shares.divide(work)) {
      EXPECT_EQ(range.first, ends.empty() ? 0 : ends.back());
      ends.push_back(range.end());
    }
    return ends;
  };
  EXPECT_EQ(ends_after(20, {2, 1, 1}), std::vector<int64_t>({800, 1200, 1595}));
  EXPECT_GT(ends_after(1, {1e-6, 1, 1}).front(), 700);
  EXPECT_EQ(ends_after(100, {1e-3, 1, 1e-3}), std::vector<int64_t>({16, 1584, 1595}));
  EXPECT_EQ(ends_after(100, {1, 1, 2}), std::vector<int64_t>({400, 800, 1595}));
}

TEST(ParallelKernels, Matmul) {
  for (const ProductSize size : {ProductSize{13, 201, 700}, ProductSize{203, 17, 530},
                                 ProductSize{101, 777, 600}, ProductSize{777, 101, 600}}) {
    Draws draws(1);
    const Floats left = draws.floats(size.rows * size.depth);
    const Floats right = draws.floats(size.depth * size.columns);
    const Floats bias = draws.floats(size.columns);
    for (const InstructionSet set : instruction_sets()) {
      expect_bits_of_one_thread([&](const Threads& threads) {
        Floats out(size.rows * size.columns);
        const ProductOutput to{out.data(), size.columns, bias.data(), 0};
        parallel_matmul(threads,
                        {size, {left.data(), size.depth}, {right.data(), 1, size.depth}, to}, set);
        parallel_matmul(
            threads,
            {size, {left.data(), 1, size.rows}, {right.data(), size.columns}, to.accumulating()},
            set);
        return out;
      });
    }
  }
}

TEST(ParallelKernels, Convolution) {
  for (const ConvAxis axis :
       {ConvAxis{15, 3, 1, 1}, ConvAxis{14, 5, 1, 2}, ConvAxis{23, 3, 2, 1}}) {
    const ConvShape shape{7, 9, 43, axis, axis};
    Draws draws(2);
    const Floats input = draws.floats(shape.batch * shape.in_channels * shape.in_pixels());
    const Floats weight = draws.floats(shape.out_channels * shape.in_channels * shape.taps());
    const Floats bias = draws.floats(shape.out_channels);
    const Floats gradient = draws.floats(shape.batch * shape.out_channels * shape.out_pixels());
    for (const InstructionSet set : instruction_sets()) {
      for (const bool winograd : {false, winograd_applies(shape)}) {
        expect_bits_of_one_thread([&](const Threads& threads) {
          std::vector<Floats> out = {Floats(gradient.size()), Floats(input.size()), weight};
          parallel_conv_forward(threads, (winograd ? winograd_forward : direct_forward).on(set),
                                shape, input.data(), weight.data(), bias.data(), out[0].data());
          parallel_conv_input_gradient(
              threads, (winograd ? winograd_input_gradient : direct_input_gradient).on(set), shape,
              gradient.data(), weight.data(), out[1].data());
          parallel_conv_weight_gradient(
              threads, (winograd ? winograd_weight_gradient : direct_weight_gradient).on(set),
              shape, input.data(), gradient.data(), out[2].data());
          return out;
        });
      }
    }
  }
}

TEST(ParallelKernels, AttentionWithSharedKeyHeadsAndAMask) {
  constexpr int64_t kRows = 50;
  constexpr int64_t kHead = kRows * kRows;
  const auto reading = [](const Floats& values) {
    return Heads<const float>{values.data(), std::ssize(values) / 2, kHead, kRows};
  };
  const auto writing = [](Floats& values) {
    return Heads<float>{values.data(), std::ssize(values) / 2, kHead, kRows};
  };
  Draws draws(3);
  const Floats query = draws.floats(8 * kHead);
  const Floats key = draws.floats(4 * kHead);
  const Floats value = draws.floats(4 * kHead);
  const Floats mask = draws.floats(8 * kHead);
  const Floats gradient = draws.floats(8 * kHead);
  for (const bool causal : {false, true}) {
    const Attention attention{2,
                              4,
                              2,
                              kRows,
                              kRows,
                              kRows,
                              0.1F,
                              causal,
                              reading(query),
                              reading(key),
                              reading(value),
                              causal ? Heads<const float>() : reading(mask)};
    expect_bits_of_one_thread([&](const Threads& threads) {
      std::vector<Floats> out = {query, Floats(8 * kRows), query, key, value};
      parallel_attention_forward(threads, attention, writing(out[0]), out[1].data());
      parallel_attention_backward(
          threads, attention, reading(out[0]), out[1].data(),
          {reading(gradient), writing(out[2]), writing(out[3]), writing(out[4])});
      return out;
    });
  }
}

TEST(ParallelKernels, PointwiseWithABroadcastAndDraws) {
  constexpr int64_t kColumns = 333;
  constexpr int64_t kCount = 301 * kColumns;
  const Floats bias = Draws(4).floats(kColumns);
  expect_bits_of_one_thread([&](const Threads& threads) {
    Floats out(kCount);
    const std::vector<PointwiseValue> program = {
        {StridedArray{bias.data(), {{kColumns, 1}, {301, 0}}}},
        {UniformDraws{RandomKey(5), kCount}},
        {PointwiseOperation{PointwiseOp::kGeluBackward, {0, 1, 0}}, out.data()}};
    parallel_pointwise(threads, program, kCount);
    return out;
  });
}

TEST(ParallelKernels, Lstm) {
  expect_bits_of_one_thread([](const Threads& threads) {
    RandomLstm lstm({.layers = 1, .steps = 3, .batch = 20, .inputs = 70, .hidden = 150}, 6);
    lstm.threads = threads;
    lstm_forward(lstm);
    lstm_backward(lstm);
    lstm_weight_gradients(lstm);
    const LstmLayer& layer = lstm.layers.front();
    const auto copy = [](const float* array, int64_t count) {
      return Floats(array, array + count);
    };
    return std::vector<Floats>{copy(layer.states, 3 * 20 * 150),
                               copy(layer.gradients.gates, 3 * 20 * 600),
                               copy(layer.gradients.weight_input, 600 * 70),
                               copy(layer.gradients.weight_hidden, 600 * 150)};
  });
}

}  // namespace
}  // namespace millrace::kernels
