// Each step is one product with the packed weight, and one pass over the gates.
#include "millrace/model/kernels/gru.h"

#include "millrace/model/kernels/simd/math.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// The rows of one step, in the arrays that have a row for each step and sample.
struct GruStep {
  GruStep(const Gru& gru, int64_t turn, int64_t first_sample)
      : row((gru.is_reversed ? gru.steps - 1 - turn : turn) * gru.batch + first_sample),
        before(gru.states + (row + (gru.is_reversed ? gru.batch : 0)) * gru.hidden),
        after(gru.states + (row + (gru.is_reversed ? 0 : gru.batch)) * gru.hidden) {}

  int64_t row;
  const float* before;
  float* after;
};

}  // namespace

void gru_forward(const Gru& gru, const PrepackedMatrix& weight, const float* bias,
                 int64_t first_sample, int64_t samples) {
  const int64_t n = gru.hidden;
  const Scratch product(samples * 3 * n);
  for (int64_t turn = 0; turn < gru.steps; ++turn) {
    const GruStep step(gru, turn, first_sample);
    multiply_prepacked(samples, {step.before, n}, weight, {product.data(), 3 * n, bias, 0});
    for (int64_t sample = 0; sample < samples; ++sample) {
      float* gates = gru.gates + (step.row + sample) * 3 * n;
      const float* of_state = product.data() + sample * 3 * n;
      for (int64_t j = 0; j < 2 * n; j += kLanes) {
        const int64_t count = 2 * n - j;
        store(gates + j, sigmoid(load(gates + j, count) + load(of_state + j, count)), count);
      }
      for (int64_t j = 0; j < n; j += kLanes) {
        const int64_t count = n - j;
        const Vector candidate = load(of_state + 2 * n + j, count);
        const Vector fresh =
            tanh(load(gates + 2 * n + j, count) + load(gates + j, count) * candidate);
        const Vector old = load(step.before + sample * n + j, count);
        store(gru.candidates + (step.row + sample) * n + j, candidate, count);
        store(gates + 2 * n + j, fresh, count);
        store(step.after + sample * n + j, fresh + load(gates + n + j, count) * (old - fresh),
              count);
      }
    }
  }
}

void gru_backward(const Gru& gru, const PrepackedMatrix& weight, const GruGradients& gradients,
                  int64_t first_sample, int64_t samples) {
  const int64_t n = gru.hidden;
  float* carried = gradients.state + first_sample * n;
  for (int64_t turn = gru.steps - 1; turn >= 0; --turn) {
    const GruStep step(gru, turn, first_sample);
    for (int64_t sample = 0; sample < samples; ++sample) {
      const int64_t row = step.row + sample;
      const float* gates = gru.gates + row * 3 * n;
      float* of_input = gradients.input_product + row * 3 * n;
      float* of_state = gradients.state_product + row * 3 * n;
      for (int64_t j = 0; j < n; j += kLanes) {
        const int64_t count = n - j;
        const Vector reset = load(gates + j, count);
        const Vector update = load(gates + n + j, count);
        const Vector fresh = load(gates + 2 * n + j, count);
        const Vector old = load(step.before + sample * n + j, count);
        const Vector given = load(gradients.outputs + row * gradients.output_stride + j, count) +
                             load(carried + sample * n + j, count);
        const Vector of_fresh = given * (1.0F - update) * (1.0F - fresh * fresh);
        const Vector of_update = given * (old - fresh) * update * (1.0F - update);
        const Vector of_reset =
            of_fresh * load(gru.candidates + row * n + j, count) * reset * (1.0F - reset);
        for (float* to : {of_input, of_state}) {
          store(to + j, of_reset, count);
          store(to + n + j, of_update, count);
        }
        store(of_input + 2 * n + j, of_fresh, count);
        store(of_state + 2 * n + j, of_fresh * reset, count);
        store(carried + sample * n + j, given * update, count);
      }
    }
    multiply_prepacked(samples, {gradients.state_product + step.row * 3 * n, 3 * n}, weight,
                       ProductOutput{carried, n}.accumulating());
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
