// Files at and beyond the schedule language's limits (docs/limits.md).
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "millrace/methods/schedule_language/language.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

const std::string kLinear = "schedule \"s\" placement linear ";
const std::string kPasses = " forwards { repeat M { F(r) } } backwards { repeat M { B(r) } } ";

std::string repeated(const std::string& text, int count) {
  std::string result;
  for (int i = 0; i < count; ++i) {
    result += text;
  }
  return result;
}

Schedule built(const std::string& text, const ScheduleConfig& config = {1, 4}) {
  return written_schedule(text, "s.sched")->builtin.make(config);
}

std::string rejection(const std::string& text, const ScheduleConfig& config = {1, 4}) {
  const Error error = caught([&] { built(text, config); });
  EXPECT_NE(error.code(), ErrorCode::kInternal);
  EXPECT_EQ(error.file(), "s.sched");
  return error.message();
}

Schedule with_warm_up(const std::string& expression) {
  return built(kLinear + kPasses + "warm_up " + expression);
}

TEST(ScheduleLanguageLimits, AnExpressionHasUpToTenThousandOperators) {
  EXPECT_EQ(with_warm_up("10002" + repeated("-1", 10'000)), with_warm_up("2"));
  const std::string start = kLinear + kPasses + "warm_up ";
  for (const std::string& expression :
       {"0" + repeated("+0", 10'001), "0" + repeated("+0", 200'000),
        "1" + repeated(" and 1", 200'000), "1" + repeated(">1", 200'000),
        "min(1" + repeated(",1", 200'000) + ")", "0" + repeated("+(1*1)", 6000)}) {
    EXPECT_THAT(rejection(start + expression), HasSubstr("limit of 10000 operators"));
  }
}

TEST(ScheduleLanguageLimits, ChainsKeepPrecedenceAndOrder) {
  for (const char* two :
       {"8 - 4 - 2", "8 / 2 / 2", "8 - 2 * 3", "(3 - 2) * 2", "2 * 3 - 4", "-1 * 2 + 4",
        "min(1 + 4, 3) - 1", "(3 > 2 > 0) + (2 >= 2) + (2 > 2) + (1 >= 2)"}) {
    EXPECT_EQ(with_warm_up(two), with_warm_up("2")) << two;
  }
  EXPECT_NE(with_warm_up("1"), with_warm_up("2"));
}

TEST(ScheduleLanguageLimits, NestingOfEveryKindIsLimited) {
  for (const std::string& text :
       {repeated("when 1 {", 1000), "order " + repeated("{ repeat 1 ", 1000),
        "warm_up " + repeated("not ", 1000), "warm_up " + repeated("if 1 then 1 else ", 1000),
        "warm_up " + repeated("min(", 1000)}) {
    EXPECT_THAT(rejection(kLinear + text), HasSubstr("limit of 64 levels"));
  }
}

TEST(ScheduleLanguageLimits, ManyNamesKeepTheirScopes) {
  std::string lets = "let x = 1 let x = 2 when 1 { let x = 3 let y = 0 } ";
  for (int i = 0; i < 50'000; ++i) {
    lets += "let n" + std::to_string(i) + " = P ";
  }
  EXPECT_EQ(built(kLinear + kPasses + lets + "warm_up x"), with_warm_up("2"));
  EXPECT_THAT(rejection(kLinear + kPasses + lets + "warm_up y"), HasSubstr("found `y`"));
}

TEST(ScheduleLanguageLimits, SizesAreRejectedBeforeTheyAreBuilt) {
  const std::string looped = "schedule \"s\" placement looped chunks 4096 ";
  const std::string list = "list { score F = 0 score B = 1 }";
  EXPECT_THAT(rejection(looped + list, {1 << 20, 1}), HasSubstr("limit of 1048576 stages"));
  EXPECT_THAT(rejection(looped + list, {100, 2000}), HasSubstr("exceed the limit of 4194304"));
  EXPECT_THAT(rejection(looped + list, {1, 1000}), HasSubstr("limit of 1000000000 candidate"));
  EXPECT_THAT(rejection("schedule \"s\" placement explicit { repeat 9999999 { 0 } } " + list),
              HasSubstr("limit of 1048576 stages"));
  EXPECT_THAT(rejection(kLinear + "order { repeat 9999999 { F(r, 0) } }"),
              HasSubstr("too many actions; the limit is 12"));
  EXPECT_THAT(rejection(kLinear + "actions { rank 0 \"" + repeated("0F0 ", 20'000) + "\" }"),
              HasSubstr("too many actions; the limit is 12"));
  EXPECT_THAT(rejection(kLinear + kPasses + "flush no policy stash warm_up 19000000", {1, 1}),
              HasSubstr("too long; the limit is 1048576"));
}

}  // namespace
}  // namespace millrace
