#include "millrace/model/device/repeatable_cudnn.h"

#include <ATen/Context.h>

#include <mutex>

namespace millrace {
namespace {

std::mutex cudnn_scopes_mutex;
int num_cudnn_scopes = 0;
bool was_cudnn_deterministic = false;
bool was_cudnn_benchmarking = false;

}  // namespace

RepeatableCudnn::RepeatableCudnn() {
  const std::lock_guard lock(cudnn_scopes_mutex);
  if (++num_cudnn_scopes == 1) {
    at::Context& context = at::globalContext();
    was_cudnn_deterministic = context.deterministicCuDNN();
    was_cudnn_benchmarking = context.benchmarkCuDNN();
    context.setDeterministicCuDNN(true);
    context.setBenchmarkCuDNN(false);
  }
}

RepeatableCudnn::~RepeatableCudnn() {
  const std::lock_guard lock(cudnn_scopes_mutex);
  if (--num_cudnn_scopes == 0) {
    at::globalContext().setDeterministicCuDNN(was_cudnn_deterministic);
    at::globalContext().setBenchmarkCuDNN(was_cudnn_benchmarking);
  }
}

}  // namespace millrace
