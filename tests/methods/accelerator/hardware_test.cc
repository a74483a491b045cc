#include "millrace/methods/accelerator/hardware.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "tests/base/caught.h"

namespace millrace::accelerator {
namespace {

Hardware hardware_in(const char* text) { return hardware_from(parse_toml(text, "hardware.toml")); }

TEST(HardwareFile, ItsTableSelectsTheAccelerator) {
  const auto chain = std::get<FpgaChain>(hardware_in("[fpga_chain]\ndevices = 7\nclock_hz = 5"));
  EXPECT_EQ(chain.devices, 7);
  EXPECT_EQ(chain.clock_hz, 5);
  EXPECT_EQ(std::get<PeArray>(hardware_in("[pe_array]\nrows = 3")).size(), 3 * 32);
}

TEST(HardwareFile, ErrorsNameTheKey) {
  const auto error = [](const char* text) {
    return std::string(caught([text] { hardware_in(text); }).what());
  };
  using ::testing::HasSubstr;
  EXPECT_THAT(error("[fpga]"), HasSubstr("expected one table"));
  EXPECT_THAT(error("[fpga_chain]\n[pe_array]"), HasSubstr("expected one table"));
  EXPECT_THAT(error("[fpga_chain]"), HasSubstr("devices"));
  EXPECT_THAT(error("[fpga_chain]\ndevices = 0"), HasSubstr("fpga_chain.devices"));
  EXPECT_THAT(error("[pe_array]\nrows = 65"), HasSubstr("at most 64"));
  EXPECT_THAT(error("[pe_array]\ncolums = 2"), HasSubstr("`columns`"));
}

}  // namespace
}  // namespace millrace::accelerator
