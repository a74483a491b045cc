#include "millrace/base/cuda.h"

#include <dlfcn.h>
#include <gmock/gmock.h>

#include <filesystem>

namespace millrace {
namespace {

// The loader finds the mock by its soname from then on. No other test here asks for the driver.
TEST(CudaDriver, TellsGpusOfOneProductApartByUuid) {
  const std::filesystem::path mock =
      std::filesystem::canonical("/proc/self/exe").replace_filename("mock_driver/libcuda.so.1");
  ASSERT_NE(::dlopen(mock.c_str(), RTLD_NOW), nullptr) << ::dlerror();
  const CudaDriver& driver = cuda_driver();
  EXPECT_EQ(driver.version, "12.8");
  EXPECT_EQ(driver.problem, "");
  ASSERT_EQ(driver.gpus.size(), 2U);
  EXPECT_EQ(driver.gpus[1].name, "Mock GPU");
  EXPECT_EQ(driver.gpus[0].uuid, "010101010101010101010101010101a0");
  EXPECT_EQ(driver.gpus[1].uuid, "010101010101010101010101010101a1");
}

// This program has no libtorch at all.
TEST(CudaDriver, MissingLibrariesAreNotBlamedOnTheGpu) {
  EXPECT_THAT(why_no_gpu(), ::testing::HasSubstr("install a CUDA build of PyTorch"));
}

}  // namespace
}  // namespace millrace
