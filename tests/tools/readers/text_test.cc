#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/resource.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <functional>

#include "millrace/data/dataset.h"
#include "tests/tools/readers/idx_files.h"

namespace millrace::testing {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

class Text : public ::testing::Test {
 protected:
  std::string write(const std::string& text) const {
    return folder_.write("a.txt", Bytes(text.begin(), text.end()));
  }

  static DataSplits load(const Value& options) {
    const Document document{"options", options};
    Reader reader(document);
    DataSplits splits = find_dataset("text").make(reader, 1);
    reader.finish();
    return splits;
  }

  DataSplits load(const std::string& text, int64_t length, double test_share = 0.1) const {
    Value options = Value::map();
    options.set("path", Value::of(write(text)));
    options.set("length", Value::of(length));
    options.set("test_share", Value::of(test_share));
    return load(options);
  }

  static DataSplits load_file(const std::string& path) {
    Value options = Value::map();
    options.set("path", Value::of(path));
    options.set("length", Value::of(4));
    return load(options);
  }

  static std::string refusal(const std::function<void()>& call, ErrorCode code) {
    try {
      call();
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), code) << error.what();
      return error.what();
    }
    return "no error";
  }

  static std::vector<int64_t> row(const at::Tensor& batch, int64_t i) {
    const at::Tensor one = batch.select(0, i).contiguous();
    return {one.data_ptr<int64_t>(), one.data_ptr<int64_t>() + one.numel()};
  }

  TemporaryFolder folder_;
};

TEST_F(Text, SamplesFollowOneAnotherAndTargetsAreOneByteFurther) {
  // Three samples of four bytes, each beginning with the last byte of the one before, and a rest.
  const DataSplits splits = load("abcdefghij\xFF!", 3);
  ASSERT_EQ(splits.train->size(), 2);
  ASSERT_EQ(splits.test->size(), 1);
  EXPECT_EQ(splits.train->input(), (TensorSpec{{3}, at::kLong}));
  EXPECT_EQ(splits.train->target(), (TensorSpec{{3}, at::kLong}));
  EXPECT_EQ(splits.train->num_classes(), 256);

  const std::vector<int64_t> order = {1, 0};
  const Batch batch = splits.train->get(order.data(), 2, at::kDouble);
  EXPECT_EQ(batch.input.sizes(), at::IntArrayRef({2, 3}));
  EXPECT_EQ(batch.input.scalar_type(), at::kLong) << "tokens are not converted";
  EXPECT_THAT(row(batch.input, 0), ElementsAre('d', 'e', 'f'));
  EXPECT_THAT(row(batch.target, 0), ElementsAre('e', 'f', 'g'));
  EXPECT_THAT(row(batch.input, 1), ElementsAre('a', 'b', 'c'));
  EXPECT_THAT(row(batch.target, 1), ElementsAre('b', 'c', 'd'));
  const std::vector<int64_t> first = {0};
  const Batch last = splits.test->get(first.data(), 1, at::kFloat);
  EXPECT_THAT(row(last.input, 0), ElementsAre('g', 'h', 'i'));
  EXPECT_THAT(row(last.target, 0), ElementsAre('h', 'i', 'j'));
  EXPECT_EQ(splits.train->get(first.data(), 0, at::kFloat).input.size(0), 0);
  const int64_t beyond = 2;
  EXPECT_THROW(splits.train->get(&beyond, 1, at::kFloat), Error);
}

TEST_F(Text, BytesAboveTheAlphabetAreNotNegative) {
  const DataSplits splits = load(std::string("\xFF\x80\x7F\0z", 5), 2, 0.5);
  const std::vector<int64_t> first = {0};
  EXPECT_THAT(row(splits.train->get(first.data(), 1, at::kFloat).input, 0), ElementsAre(255, 128));
}

TEST_F(Text, TheTestShareIsTheEndAndNeitherPartIsEmpty) {
  const std::string hundred(101, 'x');
  EXPECT_EQ(load(hundred, 1, 0.25).test->size(), 25);
  EXPECT_EQ(load(hundred, 1, 0.001).test->size(), 1);
  EXPECT_EQ(load(hundred, 1, 0.999).train->size(), 1);
  for (const double share : {0.0, 1.0}) {
    EXPECT_THAT(refusal([&] { load(hundred, 1, share); }, ErrorCode::kInvalidArgument),
                HasSubstr("between 0 and 1"));
  }
}

TEST_F(Text, FilesThatWillNotDoAreNamed) {
  EXPECT_THAT(refusal([&] { load("abcdef", 3); }, ErrorCode::kBadFile),
              AllOf(HasSubstr("a.txt"), HasSubstr("6 bytes"), HasSubstr("at least 7")));
  EXPECT_EQ(load("abcdefg", 3).train->size(), 1);
  EXPECT_THAT(refusal([&] { load("", 3); }, ErrorCode::kBadFile), HasSubstr("0 bytes"));
  const auto from = [](const std::string& path) {
    Value options = Value::map();
    options.set("path", Value::of(path));
    return refusal([&] { load(options); }, ErrorCode::kBadFile);
  };
  EXPECT_THAT(from(folder_.path() + "/none.txt"),
              AllOf(HasSubstr("none.txt"), HasSubstr("data.path"), HasSubstr("base-files")));
  EXPECT_THAT(from(folder_.path()), HasSubstr(folder_.path()));
}

TEST_F(Text, GzipGivesThePlainText) {
  const std::string content = "the quick brown fox jumps over the lazy dog";
  const DataSplits plain = load_file(write(content));
  const std::string path = folder_.write_compressed("a.gz", Bytes(content.begin(), content.end()));
  const DataSplits packed = load_file(path);
  ASSERT_EQ(packed.train->size(), 9);
  const int64_t second = 1;
  EXPECT_THAT(row(packed.train->get(&second, 1, at::kFloat).input, 0),
              ElementsAre('q', 'u', 'i', 'c'));
  EXPECT_EQ(packed.train->fingerprint(), plain.train->fingerprint());
  EXPECT_EQ(packed.test->fingerprint(), plain.test->fingerprint());
  EXPECT_THAT(packed.notes,
              ElementsAre("256 classes (byte values) in 9 training and 1 test samples of 4 bytes"));
  EXPECT_NE(load_file(write("T" + content.substr(1))).train->fingerprint(),
            packed.train->fingerprint());

  std::filesystem::resize_file(path, std::filesystem::file_size(path) - 12);
  EXPECT_THAT(refusal([&] { load_file(path); }, ErrorCode::kBadFile), HasSubstr("a.gz: truncated"));
}

TEST_F(Text, OtherArchivesAreRejected) {
  EXPECT_THAT(refusal([&] { load_file(write("BZh91AY&SY0123456789")); }, ErrorCode::kBadFile),
              HasSubstr("found a bzip2 archive; unpack"));
}

TEST_F(Text, AMissingFileIsNamedByItsAbsolutePath) {
  EXPECT_THAT(refusal([&] { load_file("no/text"); }, ErrorCode::kBadFile),
              HasSubstr((std::filesystem::current_path() / "no/text").string()));
}

TEST_F(Text, AFileThatShrinksIsAnError) {
  const DataSplits splits = load_file(write(std::string(100000, 'x')));
  write("short");
  const int64_t first = 0;
  EXPECT_THAT(refusal([&] { splits.test->get(&first, 1, at::kFloat); }, ErrorCode::kBadFile),
              HasSubstr("shrank from 100,000 to 5 bytes"));
}

TEST_F(Text, ALargeFileNeedsNeitherMemoryNorAddressSpace) {
  constexpr int64_t kBytes = int64_t{5} << 30;
  const std::string path = write("");
  std::filesystem::resize_file(path, kBytes - 4);  // sparse
  std::ofstream(path, std::ios::app) << "wxyz!";
  const auto memory = [] {
    std::pair<int64_t, int64_t> pages;
    std::ifstream("/proc/self/statm") >> pages.first >> pages.second;
    return std::pair(pages.first * ::getpagesize(), pages.second * ::getpagesize());
  };
  const auto check = [&] {
    const int64_t resident = memory().second;
    const DataSplits splits = load_file(path);
    EXPECT_EQ(splits.train->size() + splits.test->size(), kBytes / 4);
    const int64_t last = splits.test->size() - 1;
    EXPECT_THAT(row(splits.test->get(&last, 1, at::kFloat).target, 0),
                ElementsAre('x', 'y', 'z', '!'));
    std::string fingerprint = splits.test->fingerprint();
    EXPECT_LT(memory().second - resident, int64_t{100} << 20);
    return fingerprint;
  };
  const std::string mapped = check();
  rlimit before = {};
  ASSERT_EQ(::getrlimit(RLIMIT_AS, &before), 0);
  const rlimit tight = {static_cast<rlim_t>(memory().first + (1 << 30)), before.rlim_max};
  ASSERT_EQ(::setrlimit(RLIMIT_AS, &tight), 0);
  EXPECT_NO_THROW(EXPECT_EQ(check(), mapped));
  ASSERT_EQ(::setrlimit(RLIMIT_AS, &before), 0);
}

TEST_F(Text, TheDefaultIsOnEveryDebian) {
  if (!std::filesystem::exists("/usr/share/common-licenses/GPL-3")) {
    GTEST_SKIP() << "not a Debian";
  }
  const DataSplits splits = load(Value::map());
  EXPECT_EQ(splits.train->size() + splits.test->size(), (35149 - 1) / 128);
  EXPECT_EQ(splits.train->input(), (TensorSpec{{128}, at::kLong}));
}

TEST_F(Text, ANewFileGivesItsLastBytes) {
  const DataSplits splits = load("abcdefghijkl", 3);
  EXPECT_THAT(row(splits.train->read_input(write("wxy\xFF")), 0), ElementsAre('x', 'y', 255));
  EXPECT_THAT(refusal([&] { splits.train->read_input(write("ab")); }, ErrorCode::kBadFile),
              HasSubstr("at least data.length = 3 bytes"));
  EXPECT_EQ(splits.train->class_name('a'), "a");
  EXPECT_EQ(splits.train->class_name('\n'), "\\n");
  EXPECT_EQ(splits.train->class_name(255), "\\xff");
}

}  // namespace
}  // namespace millrace::testing
