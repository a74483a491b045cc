#include "millrace/model/kernels/compiled.h"

#include <atomic>
#include <map>
#include <mutex>
#include <shared_mutex>
#include <utility>

namespace millrace::kernels {
namespace {

// Entries are never removed or changed, so they can run without the lock.
struct CompiledTable {
  std::atomic<bool> is_empty = true;
  std::shared_mutex mutex;
  std::map<std::pair<KernelTask, KernelKnobs>, CompiledKernel> kernels;
};

CompiledTable& compiled_table() {
  static auto* const table = new CompiledTable;  // a rank may still compute while the process exits
  return *table;
}

bool run_entry(const Threads& threads, const KernelTask& task, const KernelKnobs& knobs,
               const CompiledOperands& operands) {
  CompiledTable& table = compiled_table();
  std::shared_lock lock(table.mutex);
  const auto found = table.kernels.find({task, knobs});
  if (found == table.kernels.end()) {
    return false;
  }
  const CompiledKernel& kernel = found->second;
  lock.unlock();
  for_ranges(threads, kernel.work, [&](WorkRange range) { kernel.run(operands, range); });
  return true;
}

bool is_dense_matrix(const MatrixView& matrix, int64_t rows, int64_t columns) {
  return matrix.column_stride == 1 ? matrix.row_stride == columns
                                   : matrix.row_stride == 1 && matrix.column_stride == rows;
}

}  // namespace

void add_compiled_kernel(const KernelTask& task, const KernelKnobs& knobs, CompiledKernel kernel) {
  // A convolution's call does not say whether its run allows Winograd.
  const KernelTask key = task.op == TunedOperator::kMatmul
                             ? task
                             : kernel_task(ConvTask{task.op, conv_task(task).shape});
  CompiledTable& table = compiled_table();
  const std::lock_guard lock(table.mutex);
  table.kernels.emplace(std::pair(key, knobs), std::move(kernel));
  table.is_empty = false;
}

bool run_compiled(const Threads& threads, const Matmul& product) {
  const ProductSize& size = product.size;
  const ProductOutput& output = product.output;
  if (compiled_table().is_empty || product.on_matrix_unit || output.stride != size.columns ||
      !is_dense_matrix(product.left, size.rows, size.depth) ||
      !is_dense_matrix(product.right, size.depth, size.columns) ||
      !run_entry(threads, kernel_task(matmul_task(product)), knobs_of(product.schedule),
                 {product.left.data, product.right.data, output.out, output.addend,
                  output.addend_stride})) {
    return false;
  }
  if (product.epilogue.result != nullptr) {
    const Work rows{size.rows, kElementFlops * static_cast<double>(size.columns)};
    for_ranges(threads, rows, [&](WorkRange range) {
      const ProductEpilogue own = product.epilogue.from(range.first * output.stride);
      pointwise_block(own.op, output.from(range.first, 0).out, own.other, own.result, range.count,
                      size.columns, output.stride);
    });
  }
  return true;
}

bool run_compiled(const Threads& threads, TunedOperator pass, const ConvShape& shape,
                  const CompiledOperands& operands) {
  return !compiled_table().is_empty && !shape.is_channels_last() &&
         run_entry(threads, kernel_task(ConvTask{pass, shape}), knobs_of(shape.schedule), operands);
}

}  // namespace millrace::kernels
