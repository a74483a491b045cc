#include "millrace/comm/nccl_vote.h"

#include <gtest/gtest.h>

#include <future>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <vector>

namespace millrace {
namespace {

int count_nccl_votes(const std::vector<std::string>& uuids) {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  const auto count = static_cast<int>(uuids.size());
  std::vector<std::future<bool>> answers;
  for (int process = 0; process < count; ++process) {
    answers.push_back(std::async(std::launch::async, [&, process] {
      return all_have_own_gpu(*store, process, count, uuids[static_cast<std::size_t>(process)]);
    }));
  }
  int votes = 0;
  for (std::future<bool>& answer : answers) {
    votes += answer.get() ? 1 : 0;
  }
  return votes;
}

TEST(NcclVote, OneSharedOrMissingGpuKeepsAllOnGloo) {
  EXPECT_EQ(count_nccl_votes({"a", "b", "c", "d", "e"}), 5);
  EXPECT_EQ(count_nccl_votes({"a", "b", "c", "d", "d"}), 0);
  EXPECT_EQ(count_nccl_votes({"a", "", "c"}), 0);
}

}  // namespace
}  // namespace millrace
