#include "millrace/model/float32_mode.h"

#include <ATen/Context.h>

#include <atomic>
#include <cstddef>
#include <mutex>
#include <utility>
#include <vector>

namespace millrace {
namespace {

constexpr std::array kFloat32Operations = {at::Float32Op::MATMUL, at::Float32Op::CONV,
                                           at::Float32Op::RNN};

std::atomic<int> num_exact_scopes{0};
std::mutex exact_scopes_mutex;
std::vector<std::pair<at::Float32Op, at::Float32Precision>> settings_outside_scopes;

// CUDA's setting for all operations as it is stored: NONE if it follows that of all backends.
at::Float32Precision stored_cuda_precision() {
  at::Context& context = at::globalContext();
  constexpr auto kAll = at::Float32Op::ALL;
  const auto generic = context.float32Precision(at::Float32Backend::GENERIC, kAll);
  context.setFloat32Precision(at::Float32Backend::GENERIC, kAll, at::Float32Precision::NONE);
  const auto stored = context.float32Precision(at::Float32Backend::CUDA, kAll);
  context.setFloat32Precision(at::Float32Backend::GENERIC, kAll, generic);
  return stored;
}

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
  const auto make_exact = [](at::Float32Op operation, at::Float32Precision before) {
    if (before != at::Float32Precision::IEEE) {
      settings_outside_scopes.emplace_back(operation, before);
      at::globalContext().setFloat32Precision(at::Float32Backend::CUDA, operation,
                                              at::Float32Precision::IEEE);
    }
  };
  // Operations that inherit this setting are left alone: libtorch 2.15 cannot restore their
  // default.
  make_exact(at::Float32Op::ALL, stored_cuda_precision());
  for (const at::Float32Op operation : kFloat32Operations) {
    make_exact(operation,
               at::globalContext().float32Precision(at::Float32Backend::CUDA, operation));
  }
}

ExactFloat32::~ExactFloat32() {
  const std::lock_guard lock(exact_scopes_mutex);
  if (--num_exact_scopes == 0) {
    for (const auto& [operation, precision] : std::exchange(settings_outside_scopes, {})) {
      at::globalContext().setFloat32Precision(at::Float32Backend::CUDA, operation, precision);
    }
  }
}

bool exact_kernels() { return num_exact_scopes > 0; }

}  // namespace millrace
