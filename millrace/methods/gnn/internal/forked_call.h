// Runs a C library's function in a short-lived child process, which keeps its signal handlers, its
// use of rand() and its memory away from this one.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <vector>

namespace millrace::gnn::internal {

// The `count` values that `fill` wrote, or nothing if the child was killed. The child has only the
// calling thread, so `fill` may allocate, but must take no other lock. It gets no signal but
// SIGABRT, and ends with this process. Throws Error(kOutOfMemory) if it cannot be started.
std::optional<std::vector<int32_t>> forked_call(std::size_t count,
                                                const std::function<void(int32_t*)>& fill);

}  // namespace millrace::gnn::internal
