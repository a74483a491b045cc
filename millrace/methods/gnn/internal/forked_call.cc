#include "millrace/methods/gnn/internal/forked_call.h"

#include <fmt/format.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cerrno>
#include <csignal>
#include <memory>
#include <system_error>

#include "millrace/base/error.h"

namespace millrace::gnn::internal {
namespace {

Error fork_error(int number) {
  return Error(ErrorCode::kOutOfMemory,
               fmt::format("cannot start the process that partitions the graph: {}; free memory, "
                           "or raise the limit on processes",
                           std::generic_category().message(number)));
}

// noexcept, so that no exception unwinds into the child's copy of the caller.
[[noreturn]] void run_forked(pid_t parent, const std::function<void(int32_t*)>& fill,
                             int32_t* values, int32_t& is_done) noexcept {
  ::prctl(PR_SET_PDEATHSIG, SIGKILL);
  if (::getppid() == parent) {
    fill(values);
    is_done = 1;
  }
  ::_exit(0);
}

}  // namespace

std::optional<std::vector<int32_t>> forked_call(std::size_t count,
                                                const std::function<void(int32_t*)>& fill) {
  // A last value says that the child is done: a program that ignores SIGCHLD gets no exit status.
  const std::size_t bytes = (count + 1) * sizeof(int32_t);
  void* address = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  if (address == MAP_FAILED) {
    throw fork_error(errno);
  }
  const std::shared_ptr<void> mapping(address, [bytes](void* first) { ::munmap(first, bytes); });
  auto* values = static_cast<int32_t*>(address);

  sigset_t blocked = {};
  sigset_t before = {};
  ::sigfillset(&blocked);
  ::sigdelset(&blocked, SIGABRT);
  const pid_t parent = ::getpid();
  ::pthread_sigmask(SIG_SETMASK, &blocked, &before);
  const pid_t child = ::fork();
  if (child == 0) {
    run_forked(parent, fill, values, values[count]);
  }
  const int failure = errno;
  ::pthread_sigmask(SIG_SETMASK, &before, nullptr);
  if (child < 0) {
    throw fork_error(failure);
  }
  while (::waitpid(child, nullptr, 0) < 0 && errno == EINTR) {
  }
  if (values[count] == 0) {
    return std::nullopt;
  }
  return std::vector<int32_t>(values, values + count);
}

}  // namespace millrace::gnn::internal
