#include "millrace/methods/accelerator/map_args.h"

#include <gmock/gmock.h>

#include "tests/cli/cli_testing.h"

namespace millrace::cli {
namespace {

TEST(MapArgsTest, MapIsParsedWithoutTorchAndRunsWithIt) {
  const Parsed result = parsed({"map", "x", "--hardware", "h"});
  ASSERT_EQ(result.printed.status, -1) << result.printed.err;
  EXPECT_TRUE(needs_torch(result.options));
  EXPECT_EQ(dynamic_cast<const MapArgs&>(*result.options.method.args).hardware, "h");
}

TEST(MapArgsTest, TheHelpOfBenchNamesSpikepipeAndItsKeys) {
  const std::string help = parsed({"bench", "--help"}).printed.out;
  EXPECT_THAT(help, ::testing::HasSubstr(", spikepipe (simulated)"));
  EXPECT_THAT(help, ::testing::HasSubstr(". For spikepipe: also accelerator.processors"));
}

}  // namespace
}  // namespace millrace::cli
