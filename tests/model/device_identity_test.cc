#include <dlfcn.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>

#include "millrace/model/device.h"

namespace millrace {
namespace {

// Exits with 0 if the GPUs of the mock driver have their UUIDs as identities.
[[noreturn]] void identify_mock_gpus() {
  const std::filesystem::path driver =
      std::filesystem::canonical("/proc/self/exe").replace_filename("mock_driver/libcuda.so.1");
  const bool has_uuids = ::dlopen(driver.c_str(), RTLD_NOW) != nullptr &&
                         device_identity({at::kCUDA, 0}) == "010101010101010101010101010101a0" &&
                         device_identity({at::kCUDA, 1}) == "010101010101010101010101010101a1";
  std::_Exit(has_uuids ? 0 : 1);
}

// So containers that each see another GPU as cuda:0 do not share a memory pool.
TEST(DeviceIdentity, AGpusIdentityIsItsUuidAlone) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");  // a process asks for the driver only once
  EXPECT_EXIT(identify_mock_gpus(), ::testing::ExitedWithCode(0), "");
}

}  // namespace
}  // namespace millrace
