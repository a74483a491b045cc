#include "millrace/hosts/remote/weight_cache.h"

#include <ATen/ops/full.h>
#include <gmock/gmock.h>

#include <chrono>
#include <cstdlib>
#include <iterator>
#include <string>

#include "millrace/base/cache_folder.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"

namespace millrace::remote {
namespace {

class WorkersWeightCache : public ::testing::Test {
 protected:
  void TearDown() override { ::unsetenv(kCacheLimitVariable); }

  static at::Tensor weight(int value) { return at::full({200}, value, at::kByte); }
  static at::Tensor add(WeightCache& cache, int value, bool is_required = false) {
    return cache.add(checksum_of(weight(value)), weight(value), is_required);
  }
  WeightCache with_limit(const char* bytes) const {
    ::setenv(kCacheLimitVariable, bytes, 1);
    return WeightCache(folder_.file(""));
  }
  std::string file(int value) const {
    return folder_.file("weights/" + checksum_of(weight(value)));
  }
  static void set_age(const std::string& path, int days) {
    std::filesystem::last_write_time(
        path, std::filesystem::file_time_type::clock::now() - std::chrono::days(days));
  }

  ScratchFolder folder_;
};

TEST_F(WorkersWeightCache, ADamagedFileIsNotUsedAndIsWrittenAgain) {
  WeightCache cache = with_limit("");
  const std::string checksum = checksum_of(weight(1));
  EXPECT_FALSE(cache.open(checksum, 200).defined());
  add(cache, 1).zero_();
  EXPECT_TRUE(cache.open(checksum, 200).equal(weight(1)));
  write_file_atomically(file(1), std::string(200, 'x'));
  EXPECT_FALSE(cache.open(checksum, 200).defined());
  EXPECT_TRUE(add(cache, 1).equal(weight(1)));
  EXPECT_TRUE(cache.open(checksum, 200).equal(weight(1)));
}

TEST_F(WorkersWeightCache, AnIntactFileIsNeverReplaced) {
  WeightCache cache = with_limit("");
  add(cache, 1);
  std::filesystem::create_hard_link(file(1), folder_.file("first"));
  EXPECT_TRUE(add(cache, 1).equal(weight(1)));
  EXPECT_TRUE(std::filesystem::equivalent(file(1), folder_.file("first")));
}

TEST_F(WorkersWeightCache, TheLimitEvictsTheOldestFileThatNobodyMaps) {
  WeightCache cache = with_limit("6e2");
  const at::Tensor mapped = add(cache, 1);
  add(cache, 2);
  add(cache, 3);
  for (const int value : {1, 2, 3}) {
    set_age(file(value), 10 - value);
  }
  write_file_atomically(folder_.file("weights/mine.pt"), "not the cache's");
  set_age(folder_.file("weights/mine.pt"), 100);
  add(cache, 4);
  for (const int value : {1, 2, 3, 4}) {
    EXPECT_EQ(std::filesystem::exists(file(value)), value != 2) << value;
  }
  EXPECT_TRUE(std::filesystem::exists(folder_.file("weights/mine.pt")));
}

TEST_F(WorkersWeightCache, ARequiredWeightBeyondTheLimitLeavesNoFile) {
  WeightCache cache = with_limit("300");
  add(cache, 1);
  EXPECT_FALSE(add(cache, 2).defined());
  EXPECT_TRUE(add(cache, 2, /*is_required=*/true).equal(weight(2)));
  EXPECT_EQ(std::distance(std::filesystem::directory_iterator(folder_.file("weights")), {}), 1);
}

TEST_F(WorkersWeightCache, ALimitMustBeANumberOfBytes) {
  for (const char* text : {"10 GB", "-1", "nan"}) {
    EXPECT_THROW(with_limit(text), Error) << text;
  }
}

}  // namespace
}  // namespace millrace::remote
