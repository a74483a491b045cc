#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>

#include "millrace/model/kernels/kernel.h"

namespace millrace::kernels {
namespace {

// The sets are detected once, so each limit needs a new process.
void expect_sets_under(const char* limit, int most) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  const int found = static_cast<int>(instruction_sets().size());
  ::setenv("ATEN_CPU_CAPABILITY", limit, 1);
  EXPECT_EXIT(std::_Exit(found), ::testing::ExitedWithCode(std::min(found, most)), "");
  ::unsetenv("ATEN_CPU_CAPABILITY");
}

TEST(InstructionSets, EndAtAvx2IfPyTorchDoes) { expect_sets_under("avx2", 2); }

TEST(InstructionSets, ArePortableIfPyTorchIs) { expect_sets_under("default", 1); }

}  // namespace
}  // namespace millrace::kernels
