#include "millrace/model/kernels/tuned.h"

namespace millrace::kernels {

KernelTask kernel_task(const MatmulTask& task) {
  return {TunedOperator::kMatmul,
          {task.size.rows, task.size.columns, task.size.depth, task.left_transposed,
           task.right_transposed, task.accumulates}};
}

KernelTask kernel_task(const ConvTask& task) {
  const ConvShape& s = task.shape;
  return {task.pass,
          {s.batch, s.in_channels, s.out_channels, s.height.size, s.height.kernel, s.height.stride,
           s.height.padding, s.height.dilation, s.width.size, s.width.kernel, s.width.stride,
           s.width.padding, s.width.dilation, task.allows_winograd && winograd_applies(s)}};
}

MatmulTask matmul_task(const KernelTask& task) {
  const auto& s = task.shape;
  return {{s[0], s[1], s[2]}, s[3] != 0, s[4] != 0, s[5] != 0};
}

MatmulTask matmul_task(const Matmul& product) {
  return {product.size, product.left.column_stride != 1, product.right.column_stride != 1,
          product.output.addend == product.output.out};
}

ConvTask conv_task(const KernelTask& task) {
  const auto& s = task.shape;
  return {task.op,
          {s[0], s[1], s[2], {s[3], s[4], s[5], s[6], s[7]}, {s[8], s[9], s[10], s[11], s[12]}},
          s[13] != 0};
}

MatmulSchedule matmul_schedule(const KernelKnobs& knobs) {
  return {knobs[0], knobs[1], knobs[2], knobs[3], knobs[4], knobs[5] != 0, knobs[6] != 0};
}

ConvSchedule conv_schedule(const KernelKnobs& knobs) {
  return {knobs[0] != 0, knobs[1], knobs[2], knobs[3], knobs[4], knobs[5] != 0, knobs[6], knobs[7]};
}

KernelKnobs knobs_of(const MatmulSchedule& schedule) {
  return {schedule.row_block,    schedule.column_block, schedule.depth_block, schedule.tile_rows,
          schedule.tile_vectors, schedule.packs_left,   schedule.prefetches};
}

KernelKnobs knobs_of(const ConvSchedule& schedule) {
  return {schedule.winograd,    schedule.pixel_block,  schedule.column_block,
          schedule.depth_block, schedule.tile_vectors, schedule.depth_outermost,
          schedule.tile_block,  schedule.filter_block};
}

Matmul with_schedule(Matmul product, const KernelTuning* tuning) {
  if (tuning == nullptr) {
    return product;
  }
  if (const KernelKnobs* knobs = tuning->find(kernel_task(matmul_task(product)))) {
    product.schedule = matmul_schedule(*knobs);
    product.on_matrix_unit = false;  // whole steps were faster with the schedule
  }
  return product;
}

ConvShape with_schedule(const ConvTask& task, const KernelTuning* tuning) {
  ConvShape shape = task.shape;
  const KernelKnobs* knobs = tuning == nullptr ? nullptr : tuning->find(kernel_task(task));
  shape.schedule = knobs != nullptr ? conv_schedule(*knobs)
                                    : ConvSchedule{.winograd = winograd_is_faster(shape)};
  shape.schedule.winograd &= task.allows_winograd && winograd_applies(shape);
  return shape;
}

}  // namespace millrace::kernels
