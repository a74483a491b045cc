#include "millrace/model/kernels/aggregation.h"

namespace millrace::kernels {

void aggregate_float64(const Aggregation<double>& call) {
  for (int64_t r = 0; r < call.rows; ++r) {
    double* out = call.out + r * call.out_stride;
    const auto add_row = [&](double weight, int64_t row) {
      for (int64_t c = 0; c < call.width; ++c) {
        out[c] += weight * call.input[row * call.input_stride + c];
      }
    };
    for (int64_t c = 0; c < call.width; ++c) {
      out[c] =
          call.addend == nullptr ? 0 : call.addend_scale * call.addend[r * call.addend_stride + c];
    }
    if (r < call.self_rows) {
      add_row(call.self_weights[r], r);
    }
    for (int64_t e = call.offsets[r]; e < call.offsets[r + 1]; ++e) {
      add_row(call.weights[e], call.columns[e]);
    }
    for (int64_t c = 0; call.relu && c < call.width; ++c) {
      out[c] = out[c] < 0 ? 0 : out[c];
    }
  }
}

}  // namespace millrace::kernels
