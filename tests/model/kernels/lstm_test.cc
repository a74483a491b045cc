#include "millrace/model/kernels/lstm.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <string>

#include "millrace/model/kernels/random_lstm.h"

namespace millrace::kernels {
namespace {

using Doubles = std::vector<double>;
using LstmResults = std::map<std::string, Doubles>;  // by name and layer, such as "states0"

Doubles doubles_or_zeros(const float* array, int64_t count) {
  return array == nullptr ? Doubles(count) : Doubles(array, array + count);
}

LstmResults run_lstm(const Lstm& lstm) {
  lstm_forward(lstm);
  lstm_backward(lstm);
  lstm_weight_gradients(lstm);
  LstmResults results;
  for (std::size_t l = 0; l < lstm.layers.size(); ++l) {
    const LstmLayer& layer = lstm.layers[l];
    const auto add = [&](const char* name, const float* array, int64_t count) {
      if (array != nullptr) {
        results[name + std::to_string(l)] = doubles_or_zeros(array, count);
      }
    };
    const int64_t units = lstm.batch * layer.hidden;
    add("states", layer.states, lstm.steps * units);
    add("cells", layer.cells, lstm.steps * units);
    add("dinput", layer.gradients.input, lstm.steps * lstm.batch * layer.inputs);
    add("dstate", layer.gradients.initial_state, units);
    add("dcell", layer.gradients.initial_cell, units);
    add("dweight_input", layer.gradients.weight_input, 4 * layer.hidden * layer.inputs);
    add("dweight_hidden", layer.gradients.weight_hidden, 4 * layer.hidden * layer.hidden);
    add("dbias", layer.gradients.bias, 4 * layer.hidden);
  }
  return results;
}

// One layer in float64, a sample and a gate at a time. A row is one sample at one step.
class ReferenceLstmLayer {
 public:
  ReferenceLstmLayer(const Lstm& lstm, const LstmLayer& layer, Doubles input)
      : layer_(layer),
        batch_(lstm.batch),
        rows_(lstm.steps * batch_),
        e_(layer.inputs),
        n_(layer.hidden),
        x_(std::move(input)),
        h_(doubles_or_zeros(layer.initial_state, batch_ * n_)),
        c_(doubles_or_zeros(layer.initial_cell, batch_ * n_)) {
    for (int64_t row = 0; row < rows_; ++row) {
      for (int64_t j = 0; j < 4 * n_; ++j) {
        const double z = gate_input(row, j);
        gates_.push_back(j / n_ == 2 ? std::tanh(z) : 1 / (1 + std::exp(-z)));
      }
      for (int64_t j = 0; j < n_; ++j) {
        const double* gate = &gates_[4 * row * n_ + j];
        c_.push_back(gate[n_] * c_[row * n_ + j] + gate[0] * gate[2 * n_]);
        h_.push_back(gate[3 * n_] * std::tanh(c_.back()));
      }
    }
  }

  Doubles states() const { return {h_.begin() + batch_ * n_, h_.end()}; }

  LstmResults backward(Doubles dh) const {
    dh.insert(dh.begin(), batch_ * n_, 0);
    Doubles dc = doubles_or_zeros(layer_.gradients.final_cell, batch_ * n_);
    Doubles dx(x_.size());
    Doubles dw(4 * n_ * e_);
    Doubles dr(4 * n_ * n_);
    Doubles db(4 * n_);
    for (int64_t row = rows_ - 1; row >= 0; --row) {
      const Doubles dz = gate_gradients(row, &dh[(row + batch_) * n_], &dc[row % batch_ * n_]);
      for (int64_t j = 0; j < 4 * n_; ++j) {
        db[j] += dz[j];
        for (int64_t k = 0; k < e_; ++k) {
          dx[row * e_ + k] += dz[j] * layer_.weight_input[j * e_ + k];
          dw[j * e_ + k] += dz[j] * x_[row * e_ + k];
        }
        for (int64_t k = 0; k < n_; ++k) {
          dh[row * n_ + k] += dz[j] * layer_.weight_hidden[j * n_ + k];
          dr[j * n_ + k] += dz[j] * h_[row * n_ + k];
        }
      }
    }
    dh.resize(batch_ * n_);
    return {{"states", states()},   {"cells", Doubles(c_.begin() + batch_ * n_, c_.end())},
            {"dinput", dx},         {"dstate", dh},
            {"dcell", dc},          {"dweight_input", dw},
            {"dweight_hidden", dr}, {"dbias", db}};
  }

 private:
  double gate_input(int64_t row, int64_t j) const {
    double z = layer_.bias == nullptr ? 0 : layer_.bias[j];
    for (int64_t k = 0; k < e_; ++k) {
      z += layer_.weight_input[j * e_ + k] * x_[row * e_ + k];
    }
    for (int64_t k = 0; k < n_; ++k) {
      z += layer_.weight_hidden[j * n_ + k] * h_[row * n_ + k];
    }
    return z;
  }

  Doubles gate_gradients(int64_t row, const double* dh, double* dc) const {
    Doubles dz(4 * n_);
    for (int64_t j = 0; j < n_; ++j) {
      const double* gate = &gates_[4 * row * n_ + j];
      const double i = gate[0];
      const double f = gate[n_];
      const double g = gate[2 * n_];
      const double o = gate[3 * n_];
      const double c = c_[(row + batch_) * n_ + j];
      dc[j] += dh[j] * o / std::pow(std::cosh(c), 2);
      dz[j] = dc[j] * g * i * (1 - i);
      dz[n_ + j] = dc[j] * c_[row * n_ + j] * f * (1 - f);
      dz[2 * n_ + j] = dc[j] * i * (1 - g * g);
      dz[3 * n_ + j] = dh[j] * std::tanh(c) * o * (1 - o);
      dc[j] *= f;
    }
    return dz;
  }

  LstmLayer layer_;
  int64_t batch_;
  int64_t rows_;
  int64_t e_;
  int64_t n_;
  Doubles x_;
  Doubles h_;  // begins with the initial state, so row r holds what row r reads
  Doubles c_;  // likewise
  Doubles gates_;
};

LstmResults reference_lstm(const Lstm& lstm) {
  const int64_t rows = lstm.steps * lstm.batch;
  std::vector<ReferenceLstmLayer> layers;
  for (const LstmLayer& layer : lstm.layers) {
    layers.emplace_back(lstm, layer,
                        layers.empty() ? doubles_or_zeros(layer.input, rows * layer.inputs)
                                       : layers.back().states());
  }
  const LstmLayer& last = lstm.layers.back();
  Doubles gradient = doubles_or_zeros(last.gradients.states, rows * last.hidden);
  LstmResults results;
  for (std::size_t l = layers.size(); l-- > 0;) {
    const LstmResults own = layers[l].backward(gradient);
    for (const auto& [name, values] : own) {
      results[name + std::to_string(l)] = values;
    }
    gradient = own.at("dinput");
  }
  return results;
}

// Within 1e-5 of each array's largest element: about a hundred roundings of float32.
void expect_lstm_results(const LstmResults& found, const LstmResults& expected) {
  for (const auto& [name, values] : found) {
    const Doubles& wanted = expected.at(name);
    ASSERT_EQ(values.size(), wanted.size()) << name;
    double scale = 0;
    for (const double value : wanted) {
      scale = std::max(scale, std::abs(value));
    }
    for (std::size_t i = 0; i < values.size(); ++i) {
      ASSERT_NEAR(values[i], wanted[i], 1e-5 * scale) << name << " at " << i;
    }
  }
}

// Bits 0 to 5 are the paper's optimizations, and bit 6 batches the weight gradients.
constexpr uint64_t kLstmSettings = 128;
constexpr uint64_t kLstmThreadBits = 2 | 32;

LstmOptions lstm_setting(uint64_t bits) {
  return {.stack_gates = (bits & 1) != 0,
          .input_thread = (bits & 2) != 0,
          .fuse_pointwise = (bits & 4) != 0,
          .pack_weights = (bits & 8) != 0,
          .input_steps = (bits & 16) != 0 ? 3 : 1,
          .wavefront_threads = (bits & 32) != 0 ? 2 : 1,
          .batch_weight_gradients = (bits & 64) != 0};
}

void expect_reference_on_every_set(const LstmSize& size, uint64_t seed,
                                   const LstmOptions& options) {
  const LstmResults expected = reference_lstm(RandomLstm(size, seed));
  for (const InstructionSet set : instruction_sets()) {
    SCOPED_TRACE(name_of(set));
    RandomLstm lstm(size, seed);
    lstm.options = options;
    lstm.set = set;
    expect_lstm_results(run_lstm(lstm), expected);
  }
}

TEST(LstmKernel, EverySettingEqualsTheBaselineAndThreadsChangeNoBit) {
  ASSERT_TRUE(lstm_setting(0) == LstmOptions::baseline());
  std::vector<LstmResults> results;
  for (uint64_t bits = 0; bits < kLstmSettings; ++bits) {
    SCOPED_TRACE(bits);
    RandomLstm lstm({.layers = 3, .steps = 8, .batch = 5, .inputs = 11, .hidden = 37}, 1);
    lstm.options = lstm_setting(bits);
    results.push_back(run_lstm(lstm));
    expect_lstm_results(results.back(), results.front());
    EXPECT_TRUE(results.back() == results[bits & ~kLstmThreadBits]);
  }
}

TEST(LstmKernel, ProductsPerStepFallFromEightToTwoToOnePlusOneOverR) {
  constexpr int64_t kCells = 24;
  RandomLstm lstm({.layers = 2, .steps = 12, .batch = 2, .inputs = 3, .hidden = 4}, 1);
  const auto expect_products = [&](int64_t per_pass, int64_t of_weights) {
    EXPECT_EQ(lstm_forward(lstm), per_pass);
    EXPECT_EQ(lstm_backward(lstm), per_pass);
    EXPECT_EQ(lstm_weight_gradients(lstm), of_weights);
  };
  lstm.options = LstmOptions::baseline();
  expect_products(8 * kCells, 8 * kCells);
  lstm.options.stack_gates = true;
  expect_products(2 * kCells, 2 * kCells);
  for (const int64_t r : {2, 3, 12}) {
    lstm.options.input_steps = r;
    expect_products(kCells + kCells / r, 2 * kCells);
  }
  lstm.options = {};
  expect_products(kCells + 2, 6);  // per layer: the input, the states and the initial state
}

TEST(LstmKernel, RandomShapesMatchFloat64OnEveryInstructionSet) {
  for (uint64_t seed = 0; seed < 60; ++seed) {
    SCOPED_TRACE(::testing::Message() << "seed " << seed);
    const RandomKey key = RandomKey(seed).with("shape");
    const auto up_to = [&key](uint64_t counter, uint64_t most) {
      return static_cast<int64_t>(1 + key.below(counter, most));
    };
    expect_reference_on_every_set(
        {up_to(0, 3), up_to(1, 9), up_to(2, 20), up_to(3, 70), up_to(4, seed < 10 ? 4 : 80)}, seed,
        seed % 2 == 0 ? LstmOptions() : lstm_setting(key.below(5, kLstmSettings)));
  }
}

TEST(LstmKernel, ShapesOfSeveralCacheBlocksMatchFloat64) {
  const LstmOptions options{.input_steps = 2};
  expect_reference_on_every_set({.steps = 3, .batch = 2, .inputs = 5, .hidden = 270}, 1, options);
  expect_reference_on_every_set({.steps = 3, .batch = 53, .inputs = 1030, .hidden = 9}, 2, options);
}

TEST(LstmKernel, NullArraysAreZeroOrSkipped) {
  for (const int64_t steps : {1, 5}) {
    RandomLstm lstm({.layers = 2, .steps = steps, .batch = 3, .inputs = 6, .hidden = 19}, 1);
    for (LstmLayer& layer : lstm.layers) {
      layer.bias = layer.initial_state = layer.initial_cell = layer.gradients.final_cell = nullptr;
      layer.gradients.initial_state = layer.gradients.initial_cell = layer.gradients.bias = nullptr;
    }
    lstm.layers.front().gradients.input = nullptr;
    expect_lstm_results(run_lstm(lstm), reference_lstm(lstm));
  }
}

TEST(LstmKernel, WeightGradientsAddToTheirSums) {
  const RandomLstm lstm({.steps = 4, .batch = 3, .inputs = 6, .hidden = 19}, 1);
  LstmResults expected = run_lstm(lstm);
  for (const char* name : {"dweight_input0", "dweight_hidden0", "dbias0"}) {
    for (double& value : expected.at(name)) {
      value *= 2;
    }
  }
  expect_lstm_results(run_lstm(lstm), expected);
}

TEST(LstmKernel, AWavefrontRunsOnATeamEvenIfThatIsSerial) {
  static int64_t team_parts = 0;
  const auto one_by_one = [](int64_t parts, const Threads::Part& part) {
    team_parts = parts;
    for (int64_t index = 0; index < parts; ++index) {
      part(index);
    }
  };
  for (const int64_t count : {2, 6}) {
    RandomLstm lstm({.layers = 3, .steps = 7, .batch = 3, .inputs = 6, .hidden = 19}, 1);
    lstm.options = {.input_thread = count == 6, .input_steps = 2, .wavefront_threads = count};
    lstm.threads = {count, one_by_one};
    expect_lstm_results(run_lstm(lstm), reference_lstm(lstm));
    EXPECT_EQ(team_parts, count);
  }
}

}  // namespace
}  // namespace millrace::kernels
