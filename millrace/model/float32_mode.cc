#include "millrace/model/float32_mode.h"

#include <ATen/Context.h>

#include <atomic>
#include <cstddef>
#include <mutex>

namespace millrace {
namespace {

constexpr std::array kFloat32Operations = {at::Float32Op::MATMUL, at::Float32Op::CONV,
                                           at::Float32Op::RNN};

std::atomic<int> num_exact_scopes{0};
std::mutex exact_scopes_mutex;
Float32Mode mode_outside_scopes{};

}  // namespace

Float32Mode float32_mode() {
  Float32Mode mode{};
  for (std::size_t i = 0; i < mode.size(); ++i) {
    mode[i] = static_cast<int>(
        at::globalContext().float32Precision(at::Float32Backend::CUDA, kFloat32Operations[i]));
  }
  return mode;
}

void set_float32_mode(const Float32Mode& mode) {
  for (std::size_t i = 0; i < mode.size(); ++i) {
    at::globalContext().setFloat32Precision(at::Float32Backend::CUDA, kFloat32Operations[i],
                                            static_cast<at::Float32Precision>(mode[i]));
  }
}

ExactFloat32::ExactFloat32() {
  const std::lock_guard lock(exact_scopes_mutex);
  if (++num_exact_scopes > 1) {
    return;
  }
  for (std::size_t i = 0; i < mode_outside_scopes.size(); ++i) {
    mode_outside_scopes[i] = static_cast<int>(
        at::globalContext().rawFloat32Precision(at::Float32Backend::CUDA, kFloat32Operations[i]));
  }
  constexpr int kExact = static_cast<int>(at::Float32Precision::IEEE);
  set_float32_mode({kExact, kExact, kExact});
}

ExactFloat32::~ExactFloat32() {
  const std::lock_guard lock(exact_scopes_mutex);
  if (--num_exact_scopes == 0) {
    set_float32_mode(mode_outside_scopes);
  }
}

bool exact_kernels() { return num_exact_scopes > 0; }

}  // namespace millrace
