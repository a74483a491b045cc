#include "millrace/model/kernels/tuned.h"

#include <gmock/gmock.h>

#include "millrace/core/plan.h"

namespace millrace::kernels {
namespace {

Document plan_with_schedule(const std::string& entry) {
  return parse_json(R"({"stages": [{"layers": ["a"], "ranks": [0]}],
    "kernels": {"setting": "auto", "instruction_set": "avx2", "schedules": [)" +
                        entry + "]}}",
                    "plan.json");
}

KernelTuning tuning_of(const std::string& entry) {
  const Plan plan = plan_from(plan_with_schedule(entry));
  EXPECT_EQ(plan_from(parse_json(to_json(to_value(plan)), "again.json")), plan);
  return {plan.kernels->schedules};
}

const std::string kProductEntry = R"({"operator": "matmul",
  "shape": {"rows": 2, "columns": 3, "depth": 4, "left_transposed": 0, "right_transposed": 1,
            "accumulates": 0},
  "schedule": {"row_block": 10, "column_block": 20, "depth_block": 30, "tile_rows": 4,
               "tile_vectors": 3, "packs_left": 1, "prefetches": 0}})";

TEST(TunedKernels, AProductGetsThePlansScheduleOnlyInItsLayout) {
  const KernelTuning tuning = tuning_of(kProductEntry);
  float out = 0;
  Matmul product{{2, 3, 4}, {nullptr, 4, 1}, {nullptr, 1, 4}, {&out, 3}};
  const MatmulSchedule s = with_schedule(product, &tuning).schedule;
  EXPECT_EQ(std::tuple(s.row_block, s.column_block, s.depth_block, s.tile_rows, s.tile_vectors,
                       s.packs_left, s.prefetches),
            std::tuple(10, 20, 30, 4, 3, true, false));
  product.output = product.output.accumulating();
  EXPECT_EQ(knobs_of(with_schedule(product, &tuning).schedule), knobs_of(MatmulSchedule()));
}

TEST(TunedKernels, AConvolutionGetsThePlansScheduleButNoWinogradThatCannotRun) {
  const KernelTuning tuning = tuning_of(R"({"operator": "conv-input-gradient",
    "shape": {"batch": 2, "in_channels": 3, "out_channels": 4, "height": 9, "kernel_height": 3,
              "stride_height": 2, "padding_height": 0, "dilation_height": 1, "width": 11,
              "kernel_width": 5, "stride_width": 1, "padding_width": 3, "dilation_width": 2,
              "allows_winograd": 0},
    "schedule": {"winograd": 1, "pixel_block": 10, "column_block": 20, "depth_block": 30,
                 "tile_vectors": 3, "depth_outermost": 1, "tile_block": 40, "filter_block": 50}})");
  ConvTask task{
      TunedOperator::kConvInputGradient, {2, 3, 4, {9, 3, 2, 0, 1}, {11, 5, 1, 3, 2}}, true};
  const ConvSchedule s = with_schedule(task, &tuning).schedule;
  EXPECT_EQ(std::tuple(s.winograd, s.pixel_block, s.column_block, s.depth_block, s.tile_vectors,
                       s.depth_outermost, s.tile_block, s.filter_block),
            std::tuple(false, 10, 20, 30, 3, true, 40, 50));
  task.pass = TunedOperator::kConvForward;
  EXPECT_EQ(knobs_of(with_schedule(task, &tuning).schedule), knobs_of(ConvSchedule()));
}

TEST(TunedKernels, AWrongEntryOfAPlanIsRejectedByItsKey) {
  const auto refusal = [](const std::string& entry) -> std::string {
    try {
      plan_from(plan_with_schedule(entry));
    } catch (const Error& error) {
      return error.what();
    }
    return "accepted";
  };
  const auto edited = [](const std::string& from, const std::string& to) {
    return std::string(kProductEntry).replace(kProductEntry.find(from), from.size(), to);
  };
  using ::testing::HasSubstr;
  EXPECT_THAT(refusal(edited("30", "0")), HasSubstr("kernels.schedules[0].schedule.depth_block"));
  EXPECT_THAT(refusal(edited("matmul", "gemm")), HasSubstr("expected one of matmul, "));
  EXPECT_THAT(refusal(kProductEntry + "," + kProductEntry), HasSubstr("listed twice"));
}

}  // namespace
}  // namespace millrace::kernels
