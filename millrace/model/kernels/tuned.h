// Between the kernels' arguments and the tasks and knobs that plans and the tuner store.
#pragma once

#include "millrace/core/kernel_choices.h"
#include "millrace/model/kernels/convolution.h"
#include "millrace/model/kernels/matmul.h"

namespace millrace::kernels {

struct MatmulTask {
  ProductSize size;
  bool left_transposed = false;  // its rows are not contiguous
  bool right_transposed = false;
  bool accumulates = false;  // into its output
};

struct ConvTask {
  TunedOperator pass = TunedOperator::kConvForward;
  ConvShape shape;
  bool allows_winograd = false;  // as far as the run's setting goes
};

KernelTask kernel_task(const MatmulTask& task);
KernelTask kernel_task(const ConvTask& task);
MatmulTask matmul_task(const KernelTask& task);
MatmulTask matmul_task(const Matmul& product);
ConvTask conv_task(const KernelTask& task);

MatmulSchedule matmul_schedule(const KernelKnobs& knobs);
ConvSchedule conv_schedule(const KernelKnobs& knobs);
KernelKnobs knobs_of(const MatmulSchedule& schedule);
KernelKnobs knobs_of(const ConvSchedule& schedule);

// The product with its tuned schedule, if `tuning` has one. `tuning` may be null.
Matmul with_schedule(Matmul product, const KernelTuning* tuning);
// The shape with its tuned schedule, or else with the algorithm that is expected to be faster.
// Never Winograd where it is not allowed or does not apply.
ConvShape with_schedule(const ConvTask& task, const KernelTuning* tuning);

}  // namespace millrace::kernels
