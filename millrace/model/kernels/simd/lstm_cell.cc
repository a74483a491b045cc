// A step is a list of operations. Fused, one pass applies all of them to a few vectors at a time.
#include "millrace/model/kernels/lstm_cell.h"

#include "millrace/model/kernels/simd/math.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

enum LstmGate { kInputGate, kForgetGate, kCellGate, kOutputGate };

// One vector of the hidden units of one sample.
struct LstmUnits {
  int64_t hidden;
  int64_t sample;
  int64_t first;
  int64_t count;

  Vector get(const float* array) const { return load(array + sample * hidden + first, count); }
  void set(float* array, Vector value) const {
    store(array + sample * hidden + first, value, count);
  }
  Vector get(const float* gates, LstmGate gate) const {
    return get(gates + (3 * sample + gate) * hidden);
  }
  void set(float* gates, LstmGate gate, Vector value) const {
    set(gates + (3 * sample + gate) * hidden, value);
  }
};

// A pass applies each operation to this many vectors, whose long latencies then overlap.
constexpr int64_t kLstmStripVectors = 4;

template <typename... Operations>
[[gnu::flatten]] void lstm_pass(const LstmCell& cell, Operations... operations) {
  const int64_t hidden = cell.hidden;
  constexpr int64_t kStrip = kLstmStripVectors * kLanes;
  for (int64_t sample = 0; sample < cell.batch; ++sample) {
    int64_t first = 0;
    const auto on_strip = [&](const auto& operation) {
      for (int64_t v = 0; v < kLstmStripVectors; ++v) {
        operation(LstmUnits{hidden, sample, first + v * kLanes, kLanes});
      }
    };
    for (; first + kStrip <= hidden; first += kStrip) {
      (on_strip(operations), ...);
    }
    for (; first < hidden; first += kLanes) {
      (operations(LstmUnits{hidden, sample, first, hidden - first}), ...);
    }
  }
}

template <typename... Operations>
void apply_to_lstm_cell(const LstmCell& cell, Operations... operations) {
  if (cell.fused) {
    lstm_pass(cell, operations...);
  } else {
    (lstm_pass(cell, operations), ...);
  }
}

}  // namespace

void lstm_cell_forward(const LstmCell& cell, float* state) {
  float* gates = cell.gates;
  const float* previous = cell.previous_cell;
  float* c = cell.cell;
  float* h = state;
  apply_to_lstm_cell(
      cell, [=](LstmUnits u) { u.set(gates, kInputGate, sigmoid(u.get(gates, kInputGate))); },
      [=](LstmUnits u) { u.set(gates, kForgetGate, sigmoid(u.get(gates, kForgetGate))); },
      [=](LstmUnits u) { u.set(gates, kCellGate, tanh(u.get(gates, kCellGate))); },
      [=](LstmUnits u) { u.set(gates, kOutputGate, sigmoid(u.get(gates, kOutputGate))); },
      [=](LstmUnits u) { u.set(c, u.get(gates, kInputGate) * u.get(gates, kCellGate)); },
      [=](LstmUnits u) { u.set(c, u.get(c) + u.get(gates, kForgetGate) * u.get(previous)); },
      [=](LstmUnits u) { u.set(h, tanh(u.get(c))); },
      [=](LstmUnits u) { u.set(h, u.get(h) * u.get(gates, kOutputGate)); });
}

void lstm_cell_backward(const LstmCell& cell, const LstmCellGradients& gradients) {
  const float* gates = cell.gates;
  const float* previous = cell.previous_cell;
  const float* c = cell.cell;
  const float* dh = gradients.state;
  float* dc = gradients.cell;
  float* dgates = gradients.gates;
  const auto through_sigmoid = [=](LstmUnits u, LstmGate gate, Vector gradient) {
    const Vector value = u.get(gates, gate);
    u.set(dgates, gate, gradient * value * (1.0F - value));
  };
  // The output gate's gradient holds tanh(c) at first.
  apply_to_lstm_cell(
      cell, [=](LstmUnits u) { u.set(dgates, kOutputGate, tanh(u.get(c))); },
      [=](LstmUnits u) {
        const Vector t = u.get(dgates, kOutputGate);
        u.set(dc, u.get(dc) + u.get(dh) * u.get(gates, kOutputGate) * (1.0F - t * t));
      },
      [=](LstmUnits u) { through_sigmoid(u, kOutputGate, u.get(dh) * u.get(dgates, kOutputGate)); },
      [=](LstmUnits u) { through_sigmoid(u, kInputGate, u.get(dc) * u.get(gates, kCellGate)); },
      [=](LstmUnits u) { through_sigmoid(u, kForgetGate, u.get(dc) * u.get(previous)); },
      [=](LstmUnits u) {
        const Vector g = u.get(gates, kCellGate);
        u.set(dgates, kCellGate, u.get(dc) * u.get(gates, kInputGate) * (1.0F - g * g));
      },
      [=](LstmUnits u) { u.set(dc, u.get(dc) * u.get(gates, kForgetGate)); });
}

void lstm_mask(const float* x, const float* mask, int64_t count, float* out) {
  for (int64_t i = 0; i < count; i += kLanes) {
    store(out + i, load(x + i, count - i) * load(mask + i, count - i), count - i);
  }
}

void lstm_bias_gradient(const float* gates, int64_t rows, int64_t columns, float* sum) {
  constexpr int64_t kRowsPerPartialSum = 8;
  for (int64_t first = 0; first < rows; first += kRowsPerPartialSum) {
    for (int64_t j = 0; j < columns; j += kLanes) {
      Vector partial{};
      for (int64_t i = first; i < std::min(first + kRowsPerPartialSum, rows); ++i) {
        partial += load(gates + i * columns + j, columns - j);
      }
      store(sum + j, load(sum + j, columns - j) + partial, columns - j);
    }
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
