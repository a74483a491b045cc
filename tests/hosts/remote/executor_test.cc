#include "millrace/hosts/remote/executor.h"

#include <fmt/format.h>
#include <gmock/gmock.h>

#include <string>

namespace millrace::remote {
namespace {

using ::testing::HasSubstr;

std::string batch_of_commands(int number, const std::string& commands,
                              const std::string& payload = "") {
  const std::string header = fmt::format(
      R"({{"number": {}, "generation": 0, "reply": true, "commands": [{}]}})", number, commands);
  return join_message(parse_json(header, "test").root, payload);
}

const std::string kWrite = R"({"do": "write", "storage": 1, "size": 4, "offset": 0, "bytes": 4})";
const std::string kRead = R"({"do": "read", "storage": 1, "offset": 0, "count": 4})";

std::string operator_on(const std::string& ref, const std::string& op, const std::string& args) {
  return fmt::format(R"({{"do": "op", "op": "{}", "args": {}, "in": [{}], "out": []}})", op, args,
                     ref);
}

std::string increment(const std::string& ref = R"([1, "uint8", 0, [4], [1]])") {
  return operator_on(ref, "aten::add_.Scalar", R"([{"value": "0"}, 1, 1])");
}

class WorkerCommands : public ::testing::Test {
 protected:
  std::string obey(int number, const std::string& commands, const std::string& payload = "") {
    return executor_.obey(batch_of_commands(number, commands, payload)).value_or("");
  }

  Job job_{WorldPlace{}, {"cpu"}, kDefaultTimeoutS};
  Executor executor_{job_, ""};
};

TEST_F(WorkerCommands, ABatchThatIsSentAgainRunsOnceAndGetsItsReplyAgain) {
  obey(1, kWrite, "abcd");
  for (int repeat = 0; repeat < 2; ++repeat) {
    EXPECT_EQ(split_message(obey(2, increment() + "," + kRead)).payload, "bcde");
  }
  EXPECT_EQ(obey(1, kWrite, "abcd"), "");
  EXPECT_EQ(split_message(obey(3, kRead)).payload, "bcde");
}

TEST_F(WorkerCommands, NothingOutsideAStorageIsReadOrWritten) {
  obey(1, kWrite, "abcd");
  int number = 1;
  for (const std::string& command :
       {increment(R"([1, "uint8", 1, [4], [1]])"), increment(R"([1, "int32", 0, [2], [1]])"),
        std::string(R"({"do": "read", "storage": 1, "offset": 2, "count": 3})")}) {
    EXPECT_THAT(obey(++number, command), HasSubstr("beyond its storage")) << command;
  }
  const std::string reply = obey(++number, kRead);
  EXPECT_THAT(reply, ::testing::Not(HasSubstr("error")));
  EXPECT_EQ(split_message(reply).payload, "abcd");
}

TEST_F(WorkerCommands, AResultThatReachesBeyondItsStorageIsRejected) {
  obey(1, kWrite, "abcd");
  const std::string alias = R"({"do": "op", "op": "aten::_reshape_alias.default",
      "args": [{"value": "0"}, [12], [1]], "in": [[1, "uint8", 0, [4], [1]]])";
  EXPECT_THAT(obey(2, alias + "}"), HasSubstr("a result reaches beyond its storage"));
  EXPECT_THAT(obey(3, alias + R"(, "out": [[2, "uint8", 0, [12], [1]]]})"),
              HasSubstr("a result reaches beyond its storage"));
}

TEST_F(WorkerCommands, AMalformedOrForbiddenOperatorFailsAlone) {
  obey(1, kWrite, "abcd");
  int number = 1;
  const std::string ref = R"([1, "uint8", 0, [4], [1]])";
  for (const std::string& command :
       {operator_on(ref, "aten::from_file", R"(["absent", false, 4, null, null, null, null])"),
        operator_on(ref, "aten::_print", R"(["text"])"), operator_on(ref, "os::system", "[]"),
        increment(R"([1, "uint8", 0, [4], [-1]])"),
        increment(R"([1, "uint8", 0, [4294967296, 4294967296], [1, 1]])"),
        std::string(R"({"do": "op"})")}) {
    const std::string reply = obey(++number, fmt::format("{},{}", command, kRead));
    EXPECT_THAT(reply, HasSubstr(R"("error")")) << command;
    EXPECT_EQ(split_message(reply).payload, "abcd") << command;
  }
  EXPECT_THAT(obey(++number, increment()), ::testing::Not(HasSubstr("error")));
}

TEST_F(WorkerCommands, AMalformedMessageThrows) {
  for (const std::string& command :
       {kWrite, std::string(R"({"do": "cache", "storage": 1, "checksum": "../../.profile"})"),
        std::string(R"({"do": "shell"})")}) {
    EXPECT_THROW(obey(1, command), Error) << command;
  }
  EXPECT_THROW(executor_.obey("ab"), Error);
}

}  // namespace
}  // namespace millrace::remote
