// A pass cuts time into blocks of `input_steps`. Each layer is two stages of a task grid: its input
// products and its recurrence. The options only choose the tasks' order, threads and kernels.
#include "millrace/model/kernels/lstm.h"

#include <algorithm>
#include <functional>

#include "millrace/base/error.h"
#include "millrace/model/kernels/lstm_cell.h"
#include "millrace/model/kernels/matmul.h"
#include "millrace/model/kernels/parallel.h"
#include "millrace/model/kernels/prepacked.h"
#include "millrace/model/kernels/task_grid.h"

namespace millrace::kernels {
namespace {

constexpr double kLstmTimeoutS = 600;

struct StepRange {
  int64_t first;
  int64_t count;

  int64_t end() const { return first + count; }
};

int64_t gate_groups(const Lstm& lstm) { return lstm.options.stack_gates ? 1 : 4; }

int64_t time_blocks(const Lstm& lstm) { return (lstm.steps - 1) / lstm.options.input_steps + 1; }

StepRange time_block(const Lstm& lstm, int64_t block) {
  const int64_t first = block * lstm.options.input_steps;
  return {first, std::min(lstm.options.input_steps, lstm.steps - first)};
}

const float* used_input(const LstmLayer& layer) {
  return layer.input_mask == nullptr ? layer.input : layer.masked_input;
}

void run_lstm_product(const Lstm& lstm, Matmul product) {
  product.on_matrix_unit = lstm.uses_matrix_unit && pays_for_encoding(product.size);
  parallel_matmul(lstm.threads, product, lstm.set);
}

// The products of one pass with one [4 hidden, width] weight.
class GateProducts {
 public:
  GateProducts(const Lstm& lstm, const float* weight, int64_t hidden, int64_t width, int64_t uses)
      : lstm_(lstm),
        weight_{weight, width},
        width_(width),
        gates_(4 * hidden),
        group_(gates_ / gate_groups(lstm)),
        // A single product needs no packed copy, since matmul() also packs each block once.
        packed_(lstm.options.pack_weights && uses > 1 ? gate_groups(lstm) * lstm_.threads.count
                                                      : 0) {}

  int64_t count() const { return count_; }

  // gates = x weight^T + addend
  void forward(int64_t rows, const float* x, const ProductOutput& gates) {
    for (int64_t g = 0; g < gates_; g += group_) {
      multiply(
          g,
          {{rows, group_, width_}, {x, width_}, weight_.from(g, 0).transposed(), gates.from(0, g)});
    }
  }

  // dx = dgates weight + addend
  void backward(int64_t rows, const float* dgates, const ProductOutput& dx) {
    for (int64_t g = 0; g < gates_; g += group_) {
      multiply(g, {{rows, width_, group_},
                   {dgates + g, gates_},
                   weight_.from(g, 0),
                   g == 0 ? dx : dx.accumulating()});
    }
  }

 private:
  void multiply(int64_t first_gate, const Matmul& product) {
    ++count_;
    if (packed_.empty()) {
      run_lstm_product(lstm_, product);
      return;
    }
    // A thread packs its own columns, so every product is divided like that of one step.
    const Work work = product_columns({lstm_.batch, product.size.columns, product.size.depth});
    for_ranges(lstm_.threads, work, [&](WorkRange columns) {
      PrepackedMatrix& packed = packed_[first_gate / group_ * lstm_.threads.count + columns.index];
      if (packed.panels == nullptr) {
        packed = prepack.on(lstm_.set)(product.right.from(0, columns.first), product.size.depth,
                                       columns.count);
      }
      multiply_prepacked.on(lstm_.set)(product.size.rows, product.left, packed,
                                       product.output.from(0, columns.first));
    });
  }

  const Lstm& lstm_;
  MatrixView weight_;
  int64_t width_;
  int64_t gates_;
  int64_t group_;  // the gates of one product
  std::vector<PrepackedMatrix> packed_;
  int64_t count_ = 0;
};

// One layer in one pass. Its input products and its recurrence may run at the same time.
class LstmLayerPass {
 public:
  LstmLayerPass(const Lstm& lstm, const LstmLayer& layer)
      : lstm_(lstm),
        layer_(layer),
        units_(lstm.batch * layer.hidden),
        input_(lstm, layer.weight_input, layer.hidden, layer.inputs, time_blocks(lstm)),
        recurrent_(lstm, layer.weight_hidden, layer.hidden, layer.hidden, lstm.steps),
        zeros_(layer.initial_cell == nullptr ? units_ : 0) {}

  int64_t products() const { return input_.count() + recurrent_.count(); }

  void forward_input(StepRange steps) {
    const int64_t first = input_offset(steps.first);
    if (layer_.input_mask != nullptr) {
      lstm_mask.on(lstm_.set)(layer_.input + first, layer_.input_mask + first,
                              input_offset(steps.count), layer_.masked_input + first);
    }
    if (layer_.input != nullptr) {
      input_.forward(steps.count * lstm_.batch, used_input(layer_) + first,
                     {layer_.gates + 4 * steps.first * units_, 4 * layer_.hidden, layer_.bias, 0});
    }
  }

  void forward_recurrence(StepRange steps) {
    for (int64_t t = steps.first; t < steps.end(); ++t) {
      const LstmCell cell = cell_at(t);
      const float* previous = t == 0 ? layer_.initial_state : layer_.states + (t - 1) * units_;
      if (previous != nullptr) {
        recurrent_.forward(lstm_.batch, previous,
                           ProductOutput{cell.gates, 4 * layer_.hidden}.accumulating());
      }
      lstm_cell_forward.on(lstm_.set)(cell, layer_.states + t * units_);
    }
  }

  void backward_recurrence(StepRange steps) {
    if (steps.end() == lstm_.steps) {
      start_backward();
    }
    const LstmGradients& d = layer_.gradients;
    for (int64_t t = steps.end() - 1; t >= steps.first; --t) {
      float* dgates = d.gates + 4 * t * units_;
      lstm_cell_backward.on(lstm_.set)(cell_at(t), {state_gradient(t), dcell_.data(), dgates});
    }
    if (steps.first == 0) {
      finish_backward();
    }
  }

  void backward_input(StepRange steps) {
    if (const LstmGradients& d = layer_.gradients; d.input != nullptr) {
      input_.backward(steps.count * lstm_.batch, d.gates + 4 * steps.first * units_,
                      {d.input + input_offset(steps.first), layer_.inputs});
    }
  }

 private:
  int64_t input_offset(int64_t t) const { return t * lstm_.batch * layer_.inputs; }

  LstmCell cell_at(int64_t t) const {
    const float* initial = zeros_.empty() ? layer_.initial_cell : zeros_.data();
    return {.batch = lstm_.batch,
            .hidden = layer_.hidden,
            .fused = lstm_.options.fuse_pointwise,
            .gates = layer_.gates + 4 * t * units_,
            .previous_cell = t == 0 ? initial : layer_.cells + (t - 1) * units_,
            .cell = layer_.cells + t * units_};
  }

  // From the layer's output and from the next step.
  const float* state_gradient(int64_t t) {
    const LstmGradients& d = layer_.gradients;
    const float* given = d.states + t * units_;
    if (d.states_mask != nullptr) {
      lstm_mask.on(lstm_.set)(given, d.states_mask + t * units_, units_, dstate_.data());
      given = dstate_.data();
    }
    if (t + 1 == lstm_.steps && d.final_state != nullptr) {
      std::transform(given, given + units_, d.final_state, dstate_.data(), std::plus<>());
      given = dstate_.data();
    }
    if (t + 1 == lstm_.steps) {
      return given;
    }
    recurrent_.backward(lstm_.batch, d.gates + 4 * (t + 1) * units_,
                        {dstate_.data(), layer_.hidden, given, layer_.hidden});
    return dstate_.data();
  }

  void start_backward() {
    dstate_.resize(units_);
    dcell_.resize(units_);
    if (layer_.gradients.final_cell != nullptr) {
      std::copy_n(layer_.gradients.final_cell, units_, dcell_.data());
    }
  }

  void finish_backward() {
    const LstmGradients& d = layer_.gradients;
    if (d.initial_state != nullptr) {
      recurrent_.backward(lstm_.batch, d.gates, {d.initial_state, layer_.hidden});
    }
    if (d.initial_cell != nullptr) {
      std::copy_n(dcell_.data(), units_, d.initial_cell);
    }
  }

  const Lstm& lstm_;
  const LstmLayer& layer_;
  int64_t units_;  // of all samples in one step
  GateProducts input_;
  GateProducts recurrent_;
  std::vector<float> zeros_;
  std::vector<float> dstate_;
  std::vector<float> dcell_;
};

// Layer after layer, or along the anti-diagonals of layers and blocks. A thread has consecutive
// layers, so it never waits for a later thread.
std::vector<GridTask> lstm_tasks(const Lstm& lstm) {
  const LstmOptions& options = lstm.options;
  const int64_t layers = std::ssize(lstm.layers);
  std::vector<GridTask> tasks;
  for (int64_t stage = 0; stage < 2 * layers; ++stage) {
    const int64_t lane = stage / 2 * std::min(options.wavefront_threads, layers) / layers;
    for (int64_t block = 0; block < time_blocks(lstm); ++block) {
      tasks.push_back({stage, block, options.input_thread ? 2 * lane + stage % 2 : lane});
    }
  }
  std::ranges::stable_sort(tasks, {}, [&](const GridTask& task) {
    const int64_t layer = task.stage / 2;
    return layer * (options.wavefront_threads > 1 ? 1 : time_blocks(lstm)) + task.block;
  });
  return tasks;
}

using LstmStage = void (LstmLayerPass::*)(StepRange);

int64_t run_lstm_pass(const Lstm& lstm, LstmStage first, LstmStage second, bool reversed) {
  MILLRACE_CHECK(lstm.steps > 0 && lstm.batch > 0 && lstm.options.input_steps > 0 &&
                 lstm.options.wavefront_threads > 0);
  const int64_t lanes = std::min(lstm.options.wavefront_threads, std::ssize(lstm.layers));
  Lstm within_task = lstm;
  if (lanes > 1 || lstm.options.input_thread) {
    within_task.threads = Threads();
  }
  std::vector<LstmLayerPass> passes;
  for (const LstmLayer& layer : lstm.layers) {
    passes.emplace_back(within_task, layer);
  }
  const auto place = [reversed](int64_t i, int64_t count) { return reversed ? count - 1 - i : i; };
  const auto run = [&](const GridTask& task) {
    std::invoke(task.stage % 2 == 0 ? first : second,
                passes[place(task.stage / 2, std::ssize(passes))],
                time_block(lstm, place(task.block, time_blocks(lstm))));
  };
  // Two threads that share several layers wait for each other, which a team does not allow.
  const bool suits_team = !lstm.options.input_thread || lanes == std::ssize(lstm.layers);
  run_task_grid(lstm_tasks(lstm), run, kLstmTimeoutS, suits_team ? lstm.threads : Threads());
  int64_t products = 0;
  for (const LstmLayerPass& pass : passes) {
    products += pass.products();
  }
  return products;
}

// sum += dgates^T x over `steps`. `x` is [steps.count, batch, width].
int64_t add_lstm_products(const Lstm& lstm, const LstmLayer& layer, StepRange steps, const float* x,
                          int64_t width, float* sum) {
  const int64_t gates = 4 * layer.hidden;
  const int64_t group = gates / gate_groups(lstm);
  const int64_t rows = steps.count * lstm.batch;
  const int64_t depth = lstm.options.batch_weight_gradients ? rows : lstm.batch;
  const MatrixView dgates{layer.gradients.gates + steps.first * lstm.batch * gates, gates};
  int64_t products = 0;
  for (int64_t row = 0; row < rows; row += depth) {
    for (int64_t g = 0; g < gates; g += group, ++products) {
      run_lstm_product(lstm, {{group, width, depth},
                              dgates.from(row, g).transposed(),
                              {x + row * width, width},
                              ProductOutput{sum + g * width, width}.accumulating()});
    }
  }
  return products;
}

}  // namespace

int64_t lstm_forward(const Lstm& lstm) {
  return run_lstm_pass(lstm, &LstmLayerPass::forward_input, &LstmLayerPass::forward_recurrence,
                       /*reversed=*/false);
}

int64_t lstm_backward(const Lstm& lstm) {
  return run_lstm_pass(lstm, &LstmLayerPass::backward_recurrence, &LstmLayerPass::backward_input,
                       /*reversed=*/true);
}

int64_t lstm_weight_gradients(const Lstm& lstm) {
  int64_t products = 0;
  for (const LstmLayer& layer : lstm.layers) {
    const LstmGradients& d = layer.gradients;
    products += add_lstm_products(lstm, layer, {0, lstm.steps}, used_input(layer), layer.inputs,
                                  d.weight_input);
    // A step reads the state of the step before.
    products += add_lstm_products(lstm, layer, {1, lstm.steps - 1}, layer.states, layer.hidden,
                                  d.weight_hidden);
    if (layer.initial_state != nullptr) {
      products += add_lstm_products(lstm, layer, {0, 1}, layer.initial_state, layer.hidden,
                                    d.weight_hidden);
    }
    if (d.bias != nullptr) {
      lstm_bias_gradient.on(lstm.set)(d.gates, lstm.steps * lstm.batch, 4 * layer.hidden, d.bias);
    }
  }
  return products;
}

}  // namespace millrace::kernels
