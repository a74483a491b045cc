#include <ATen/Parallel.h>
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>

#include "millrace/comm/exchange/background.h"

namespace millrace {
namespace {

[[noreturn]] void start_backgrounds_and_exit() {
  std::array<Background, 8> backgrounds;
  for (Background& background : backgrounds) {
    background.start([] {});
  }
  for (Background& background : backgrounds) {
    background.wait(0);
  }
  ::_exit(0);
}

TEST(BackgroundAfterFork, SeveralThreadsStartAtOnce) {
  at::set_num_threads(at::get_num_threads());  // creates the pool that each child must replace
  for (int attempt = 0; attempt < 100; ++attempt) {
    const pid_t child = ::fork();
    ASSERT_GE(child, 0);
    if (child == 0) {
      start_backgrounds_and_exit();
    }
    int status = 0;
    ASSERT_EQ(::waitpid(child, &status, 0), child);
    ASSERT_EQ(status, 0) << "attempt " << attempt;
  }
}

}  // namespace
}  // namespace millrace
