// The test device as a library that tests/python/mock_device.py loads, and that workers preload.
#include <ATen/ATen.h>
#include <ATen/autocast_mode.h>
#include <torch/library.h>

#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "tests/support/test_device.h"
#include "tests/support/test_device_kernels.h"

namespace at::autocast {

// PyTorch's cast lists for GPUs, which differ from those for the CPU.
TORCH_LIBRARY_IMPL(aten, AutocastPrivateUse1, m){
#define MILLRACE_LOWER(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, lower_precision_fp)
#define MILLRACE_FLOAT32(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, fp32)
#define MILLRACE_FLOAT32_RESULT(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, fp32_set_opt_dtype)
#define MILLRACE_WIDEST(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, promote)
    AT_FORALL_LOWER_PRECISION_FP(MILLRACE_LOWER) AT_FORALL_FP32(MILLRACE_FLOAT32)
        AT_FORALL_FP32_SET_OPT_DTYPE(MILLRACE_FLOAT32_RESULT)
            AT_FORALL_DIFFERENT_REDISPATCH_SIGNATURE(
                KERNEL_DIFFERENT_REDISPATCH_SIGNATURE_PRIVATEUSEONE)
                AT_FORALL_PROMOTE(MILLRACE_WIDEST)}

TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, m) {
  m.fallback(torch::CppFunction::makeFallthrough());
}

}  // namespace at::autocast

extern "C" [[gnu::constructor]] void millrace_register_mock_device() {
  millrace::testing::test_device();
}

// `kind` is an IgnoredDeviceCalls::Kind, and holds until the next call.
extern "C" void millrace_ignore_mock_calls(int kind) {
  using millrace::testing::IgnoredDeviceCalls;
  static std::optional<IgnoredDeviceCalls> ignored;
  ignored.emplace(static_cast<IgnoredDeviceCalls::Kind>(kind));
}

// Calls `visit` with each count since the last call.
extern "C" void millrace_take_mock_counts(void (*visit)(const char* name, int64_t count)) {
  const millrace::testing::DeviceCounts counts = millrace::testing::take_device_counts();
  const millrace::testing::AttentionCounts attention = millrace::testing::take_attention_counts();
  const millrace::testing::DeviceTraffic traffic = millrace::testing::take_device_traffic();
  visit("bytes_to_device", traffic.to_device);
  visit("bytes_to_host", traffic.to_host);
  visit("host_waits", counts.host_waits);
  visit("operator_calls", counts.operator_calls);
  visit("largest_allocation_bytes", counts.largest_allocation_bytes);
  visit("causal_attention", attention.causal);
  visit("masked_attention", attention.masked);
  visit("grouped_attention", attention.grouped);
  for (const auto& [device, stream] : millrace::testing::take_used_streams()) {
    visit(("streams of device " + std::to_string(device)).c_str(), 1);
  }
  for (const auto& [name, count] : counts.calls) {
    visit(name.c_str(), count);
  }
  for (const auto& [cause, count] : counts.waits) {
    visit(("wait for " + cause).c_str(), count);
  }
}
