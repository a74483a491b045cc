#include "millrace/methods/tune/runner.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstring>

#include "millrace/base/cores.h"
#include "millrace/methods/tune/definition.h"
#include "millrace/methods/tune/space.h"
#include "millrace/model/kernels/tuned.h"

namespace millrace::tune {
namespace {

constexpr double kTunedTolerance = 1e-4;
constexpr int kSampledElements = 256;
constexpr int64_t kRotatedFloats = 2'000'000;
constexpr int64_t kMaxOperandCopies = 16;
constexpr double kMeasureS = 0.005;  // at least, unless it takes kMaxTimedCalls
constexpr int kMaxTimedCalls = 200;

bool adds_to_output(const KernelTask& task) {
  return task.op == TunedOperator::kMatmul ? kernels::matmul_task(task).accumulates
                                           : task.op == TunedOperator::kConvWeightGradient;
}

void run_matmul(const kernels::MatmulTask& task, const KernelKnobs& knobs, const TaskOperands& x,
                bool prefers_matrix_unit) {
  using kernels::MatrixView;
  const auto [rows, columns, depth] = task.size;
  const kernels::ProductOutput output{x.output, columns};
  kernels::matmul(
      {task.size,
       task.left_transposed ? MatrixView{x.first, 1, rows} : MatrixView{x.first, depth},
       task.right_transposed ? MatrixView{x.second, 1, depth} : MatrixView{x.second, columns},
       task.accumulates ? output.accumulating() : output,
       kernels::matmul_schedule(knobs),
       {},
       prefers_matrix_unit && kernels::pays_for_encoding(task.size)});
}

double distance_between(double found, double expected) {
  const double distance = std::abs(found - expected);
  return std::isnan(distance) ? INFINITY : distance;
}

}  // namespace

TaskRunner::TaskRunner(const KernelTask& task, ProductKernel products)
    : task_(task), products_(products), sizes_(operand_sizes(task)) {
  RandomStream random(RandomKey(1).with("operands"));
  std::array<std::vector<float>, 3> arrays;
  for (std::size_t a = 0; a < arrays.size(); ++a) {
    arrays[a].resize(sizes_[a]);
    std::ranges::generate(arrays[a], [&] { return static_cast<float>(2 * random.uniform() - 1); });
  }
  copies_.resize(std::clamp<int64_t>(kRotatedFloats / (sizes_[0] + sizes_[1] + sizes_[2]), 1,
                                     kMaxOperandCopies) -
                     1,
                 arrays);
  copies_.push_back(std::move(arrays));
  const TaskOperands operands = next_operands();
  for (int i = 0; i < kSampledElements; ++i) {
    const int64_t element = i == 0 ? sizes_[2] - 1 : random.below(sizes_[2]);
    expected_.emplace_back(element, defined_element<double>(task, operands, element));
    largest_ = std::max(largest_, std::abs(expected_.back().second));
  }
}

void TaskRunner::run_schedule(const KernelKnobs& knobs, const TaskOperands& x) const {
  if (task_.op == TunedOperator::kMatmul) {
    run_matmul(kernels::matmul_task(task_), knobs, x,
               products_ == ProductKernel::kMatrixUnit && knobs == default_knobs(task_));
    return;
  }
  kernels::ConvShape shape = kernels::conv_task(task_).shape;
  shape.schedule = kernels::conv_schedule(knobs);
  const bool winograd = shape.schedule.winograd;
  if (task_.op == TunedOperator::kConvForward) {
    (winograd ? kernels::winograd_forward : kernels::direct_forward)(shape, x.first, x.second,
                                                                     nullptr, x.output);
  } else if (task_.op == TunedOperator::kConvInputGradient) {
    (winograd ? kernels::winograd_input_gradient : kernels::direct_input_gradient)(
        shape, x.first, x.second, x.output);
  } else {
    (winograd ? kernels::winograd_weight_gradient : kernels::direct_weight_gradient)(
        shape, x.first, x.second, x.output);
  }
}

void TaskRunner::run_kernel(const kernels::CompiledKernel& kernel, const TaskOperands& x) const {
  kernels::CompiledOperands operands{x.first, x.second, x.output};
  if (task_.op == TunedOperator::kMatmul && adds_to_output(task_)) {
    operands.addend = x.output;
    operands.addend_stride = kernels::matmul_task(task_).size.columns;
  }
  kernel.run(operands, {.count = kernel.work.items});
}

TaskOperands TaskRunner::next_operands() {
  auto& arrays = copies_[calls_++ % copies_.size()];
  return {arrays[0].data(), arrays[1].data(), arrays[2].data()};
}

// An element that a kernel fails to write stays NaN.
TaskOperands TaskRunner::cleared_operands() {
  const TaskOperands operands = next_operands();
  std::fill_n(operands.output, sizes_[2], adds_to_output(task_) ? 0.0F : NAN);
  return operands;
}

double TaskRunner::fastest_s(const std::function<void(const TaskOperands&)>& call) {
  constexpr double kResolutionS = 1e-9;
  double fastest = INFINITY;
  double total_s = 0;
  for (int i = 0; i < 2 || (total_s < kMeasureS && i < kMaxTimedCalls); ++i) {
    const TaskOperands operands = next_operands();
    const double start_s = thread_cpu_s();
    call(operands);
    const double call_s = thread_cpu_s() - start_s;
    fastest = std::min(fastest, call_s);
    total_s += call_s;
  }
  return std::max(fastest, kResolutionS);
}

void TaskRunner::check_error(double error, const KernelKnobs& knobs, const char* reference) const {
  if (error > kTunedTolerance * std::max(largest_, 1.0)) {
    throw Error(
        ErrorCode::kInternal,
        fmt::format("schedule {} of {} differs from {} by {:.3g}, for elements up to {:.3g}",
                    to_json(to_value(knobs, task_.op), -1), to_json(to_value(task_), -1), reference,
                    error, largest_));
  }
}

double TaskRunner::time_s(const KernelKnobs& knobs) {
  const TaskOperands checked = cleared_operands();
  run_schedule(knobs, checked);
  double error = 0;
  for (const auto& [element, value] : expected_) {
    error = std::max(error, distance_between(checked.output[element], value));
  }
  check_error(error, knobs, "float64");
  return fastest_s([&](const TaskOperands& operands) { run_schedule(knobs, operands); });
}

double TaskRunner::time_s(const LibraryKernel& library) {
  library(task_, cleared_operands());  // a schedule has its checked call to warm up
  return fastest_s([&](const TaskOperands& operands) { library(task_, operands); });
}

double TaskRunner::time_s(const kernels::CompiledKernel& kernel) {
  run_kernel(kernel, cleared_operands());
  return fastest_s([&](const TaskOperands& operands) { run_kernel(kernel, operands); });
}

double TaskRunner::naive_time_s() {
  constexpr double kNaiveFlops = 5e7;
  const auto elements = static_cast<double>(sizes_[2]);
  const double count =
      std::ceil(elements * std::min(1.0, kNaiveFlops / product_extents(task_).flops()));
  return elements / count * fastest_s([&](const TaskOperands& operands) {
           for (int64_t element = 0; element < static_cast<int64_t>(count); ++element) {
             operands.output[element] = defined_element<float>(task_, operands, element);
           }
         });
}

void TaskRunner::check_against(const LibraryKernel& library, const KernelKnobs& knobs) {
  const float* result = library(task_, cleared_operands());
  const std::vector<float> expected(result, result + sizes_[2]);
  const TaskOperands operands = cleared_operands();
  run_schedule(knobs, operands);
  double error = 0;
  for (int64_t element = 0; element < sizes_[2]; ++element) {
    error = std::max(error, distance_between(operands.output[element], expected[element]));
  }
  check_error(error, knobs, "the library");
}

bool TaskRunner::has_equal_bits(const kernels::CompiledKernel& kernel, const KernelKnobs& knobs) {
  const TaskOperands operands = cleared_operands();
  run_schedule(knobs, operands);
  const std::vector<float> expected(operands.output, operands.output + sizes_[2]);
  const TaskOperands own = cleared_operands();
  run_kernel(kernel, own);
  return std::memcmp(own.output, expected.data(), expected.size() * sizeof(float)) == 0;
}

}  // namespace millrace::tune
