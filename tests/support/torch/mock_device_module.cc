// The test device as a library that tests/python/mock_device.py loads.
#include <cstdint>
#include <map>
#include <string>

#include "tests/support/test_device.h"
#include "tests/support/test_device_kernels.h"

extern "C" void millrace_register_mock_device() { millrace::testing::test_device(); }

// Calls `visit` with each count since the last call.
extern "C" void millrace_take_mock_counts(void (*visit)(const char* name, int64_t count)) {
  const millrace::testing::DeviceCounts counts = millrace::testing::take_device_counts();
  const millrace::testing::AttentionCounts attention = millrace::testing::take_attention_counts();
  visit("host_waits", counts.host_waits);
  visit("operator_calls", counts.operator_calls);
  visit("largest_allocation_bytes", counts.largest_allocation_bytes);
  visit("causal_attention", attention.causal);
  visit("masked_attention", attention.masked);
  visit("grouped_attention", attention.grouped);
  for (const auto& [name, count] : counts.calls) {
    visit(name.c_str(), count);
  }
  for (const auto& [cause, count] : counts.waits) {
    visit(("wait for " + cause).c_str(), count);
  }
}
