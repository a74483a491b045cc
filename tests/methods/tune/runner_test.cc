#include "millrace/methods/tune/runner.h"

#include <gtest/gtest.h>

#include "millrace/methods/tune/definition.h"
#include "tests/methods/tune/synthetic_cost.h"

namespace millrace::tune {
namespace {

const float* by_definition(const KernelTask& task, const TaskOperands& operands) {
  for (int64_t element = 0; element < operand_sizes(task)[2]; ++element) {
    operands.output[element] = static_cast<float>(defined_element<double>(task, operands, element));
  }
  return operands.output;
}

std::vector<KernelTask> ragged_tasks() {
  std::vector<KernelTask> tasks;
  for (int layout = 0; layout < 8; ++layout) {
    tasks.push_back(kernels::kernel_task(
        kernels::MatmulTask{{29, 53, 71}, (layout & 1) != 0, (layout & 2) != 0, layout >= 4}));
  }
  for (const TunedOperator pass : {TunedOperator::kConvForward, TunedOperator::kConvInputGradient,
                                   TunedOperator::kConvWeightGradient}) {
    tasks.push_back(convolution(pass, 3, 19, 37, {7, 3, 1, 1}));
    tasks.push_back(convolution(pass, 2, 35, 18, {5, 5, 1, 2}));
    tasks.push_back(convolution(pass, 3, 21, 35, {11, 3, 2, 2, 2}));
  }
  return tasks;
}

TEST(TaskRunner, SchedulesFromAllOverTheSpaceAgreeWithTheDefinition) {
  RandomStream random{RandomKey(1)};
  for (const KernelTask& task : ragged_tasks()) {
    TaskRunner runner(task);
    const ScheduleSpace space(task, kernels::InstructionSet::kAvx512);  // the most values
    for (int64_t step = 0, index = space.size() - 1; step < 24; ++step) {
      EXPECT_NO_THROW(runner.check_against(by_definition, space.at(index)));
      index = step % 4 == 3 ? random.below(space.size()) : space.neighbour(index, random);
    }
    EXPECT_NO_THROW(runner.time_s(default_knobs(task)));
  }
}

TEST(TaskRunner, OneWrongElementFailsTheCheck) {
  const KernelTask task = product(29, 53, 71);
  TaskRunner runner(task);
  for (const float fault : {0.01F, NAN}) {
    const LibraryKernel faulty = [fault](const KernelTask& of, const TaskOperands& operands) {
      const float* result = by_definition(of, operands);
      operands.output[100] += fault;
      return result;
    };
    EXPECT_THROW(runner.check_against(faulty, default_knobs(task)), Error);
  }
}

}  // namespace
}  // namespace millrace::tune
