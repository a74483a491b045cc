#include "millrace/methods/diffusion/generate_args.h"

#include <gmock/gmock.h>

#include "tests/cli/cli_testing.h"

namespace millrace::cli {
namespace {

TEST(GenerateArgsTest, GenerateIsParsedWithoutTorchAndRunsWithIt) {
  const Parsed result = parsed({"generate", "x", "--processes", "3"});
  ASSERT_EQ(result.printed.status, -1) << result.printed.err;
  EXPECT_TRUE(needs_torch(result.options));
  EXPECT_EQ(dynamic_cast<const GenerateArgs&>(*result.options.method.args).num_workers(), 3);
}

TEST(GenerateArgsTest, ConflictingFlagsAreRejectedWhileParsing) {
  EXPECT_THAT(parsed({"generate", "x", "--method", "serial", "--patches", "2"}).printed.err,
              ::testing::HasSubstr("generate: --patches requires --method pipefusion"));
}

TEST(GenerateArgsTest, TheOverviewListsGenerateAfterPredict) {
  EXPECT_THAT(parsed({}).printed.out, ::testing::HasSubstr("on new files\n  generate   sample"));
}

}  // namespace
}  // namespace millrace::cli
