// Device tensors and 16-bit dtypes between the threads of one process.
#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/full.h>
#include <gtest/gtest.h>

#include <cstdint>
#include <numeric>
#include <vector>

#include "millrace/comm/inproc/inproc.h"
#include "tests/comm/transport/threads.h"
#include "tests/support/test_device.h"

namespace millrace {
namespace {

using testing::take_device_traffic;
using testing::test_device;

void sum_over_threads(std::vector<at::Tensor>& tensors) {
  std::vector<int> ranks(tensors.size());
  std::iota(ranks.begin(), ranks.end(), 0);
  InprocWorld world(static_cast<int>(ranks.size()), 60);
  const auto errors = run_ranks(world.num_ranks(), [&](int rank) {
    const auto communicator = world.communicator(rank);
    communicator->group(ranks)->all_reduce_sum(tensors[static_cast<std::size_t>(rank)]);
  });
  EXPECT_EQ(thrown(errors), "");
}

// Their sum depends on the order of adding.
at::Tensor uneven_values(int member, int64_t size) {
  return at::arange(size, at::kFloat).add(member * 0.37).sin().mul(1 + 100 * (member % 2));
}

TEST(InprocDevice, SumsInMemberOrderWithoutTheHost) {
  for (const int members : {1, 2, 5}) {
    for (const int64_t size : {0, 3, 5001}) {
      at::Tensor expected = uneven_values(0, size);
      std::vector<at::Tensor> tensors = {expected.to(test_device(0))};
      for (int member = 1; member < members; ++member) {
        expected = expected.add(uneven_values(member, size));
        tensors.push_back(uneven_values(member, size).to(test_device(member % 2)));
      }
      take_device_traffic();
      sum_over_threads(tensors);
      const auto traffic = take_device_traffic();
      EXPECT_EQ(traffic.to_device + traffic.to_host, 0);
      for (const at::Tensor& tensor : tensors) {
        EXPECT_TRUE(at::equal(tensor.cpu(), expected)) << members << " members, size " << size;
      }
    }
  }
}

TEST(InprocDevice, SumsMembersOnTheHostAndOnADevice) {
  for (const int64_t rows : {2, 3000}) {
    std::vector<at::Tensor> tensors = {at::full({rows, 3}, 1.0, at::kDouble),
                                       at::full({rows, 3}, 2.0, at::kDouble).to(test_device())};
    sum_over_threads(tensors);
    for (const at::Tensor& tensor : tensors) {
      EXPECT_TRUE(at::equal(tensor.cpu(), at::full({rows, 3}, 3.0, at::kDouble)));
    }
  }
}

// In its own dtype, the large value would absorb each 1.
TEST(InprocDevice, SumsSixteenBitsInFloat32) {
  for (const at::Device device : {at::Device(at::kCPU), test_device()}) {
    for (const at::ScalarType dtype : {at::kBFloat16, at::kHalf}) {
      const double large = dtype == at::kHalf ? 2048 : 256;
      std::vector<at::Tensor> tensors;
      for (const double value : {large, 1.0, 1.0}) {
        tensors.push_back(at::full({100}, value, dtype).to(device));
      }
      sum_over_threads(tensors);
      for (const at::Tensor& tensor : tensors) {
        EXPECT_TRUE(at::equal(tensor.cpu(), at::full({100}, large + 2, dtype)));
      }
    }
  }
}

TEST(InprocDevice, HandsOverTheTensorItself) {
  InprocWorld world(2, 60);
  const at::Tensor sent = at::full({4, 3}, 1.0, at::kBFloat16).to(test_device(1));
  const Fingerprint expected = fingerprint_of(sent);
  world.communicator(0)->send(1, {}, sent);
  EXPECT_TRUE(world.communicator(1)->receive(0, {}, &expected, nullptr).is_same(sent));
}

}  // namespace
}  // namespace millrace
