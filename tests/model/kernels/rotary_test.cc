#include "millrace/model/kernels/rotary.h"

#include <gtest/gtest.h>

#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

TEST(RotaryKernel, AgreesWithFloat64) {
  for (uint64_t trial = 0; trial < 24; ++trial) {
    Draws draws(trial);
    const int64_t width = 2 * draws.between(1, 40);
    const int64_t head = 5 * width;
    const std::vector<float> x = draws.floats(6 * head);
    const std::vector<float> cos = draws.floats(head);
    const std::vector<float> sin = draws.floats(head);
    std::vector<float> found(x.size());
    const Rotary rotary{{2, 3, 5, width},
                        {x.data(), 3 * head, head, width},
                        {cos.data(), 0, 0, width},
                        {sin.data(), 0, 0, width},
                        {found.data(), 3 * head, head, width},
                        trial % 2 == 0,
                        trial % 4 < 2};
    const int64_t distance = rotary.interleaved ? 1 : width / 2;
    std::vector<double> expected(x.size());
    for (int64_t i = 0; i < std::ssize(x); ++i) {
      const int sign = i / distance % 2 == 0 ? -1 : 1;
      const int64_t partner = i - sign * distance;
      expected[i] += double{cos[i % head]} * x[i];
      expected[rotary.transposed ? partner : i] +=
          sign * double{sin[i % head]} * x[rotary.transposed ? i : partner];
    }
    for (const InstructionSet set : instruction_sets()) {
      std::ranges::fill(found, NAN);
      rotate_pairs.on(set)(rotary, {0, 0, 4});
      rotate_pairs.on(set)(rotary, {1, 4, 2});
      EXPECT_LE(relative_error(found, expected), 2e-7) << name_of(set) << ", trial " << trial;
    }
  }
}

}  // namespace
}  // namespace millrace::kernels
