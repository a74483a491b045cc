#include "millrace/runtime/call/snapshot.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/from_blob.h>
#include <gmock/gmock.h>

#include <array>

#include "tests/base/caught.h"

namespace millrace {
namespace {

at::Tensor ramp() { return at::arange(64, at::kFloat); }

// Without libtorch's hook for writes, a snapshot copies every tensor at once.
bool watches_writes() { return Snapshot::unwatchable_bytes({{"any", ramp()}}) == 0; }

TEST(Snapshot, CopiesATensorWhenItIsWrittenAndLeavesItInPlace) {
  const StateDict tensors{{"written", ramp()}, {"read", ramp()}};
  const void* address = tensors.at("written").const_data_ptr();
  const Snapshot snapshot(tensors);
  tensors.at("written").narrow(0, 3, 1).add_(tensors.at("read").sum());
  tensors.at("written").mul_(2);
  const StateDict copies = snapshot.copies();
  EXPECT_TRUE(copies.at("written").equal(ramp()));
  EXPECT_EQ(copies.contains("read"), !watches_writes());
  EXPECT_EQ(tensors.at("written").const_data_ptr(), address);
}

TEST(Snapshot, EachKeepsTheValuesOfItsOwnTime) {
  const at::Tensor tensor = ramp();
  const Snapshot first({{"half", tensor.narrow(0, 32, 32)}});
  { const Snapshot dropped({{"all", tensor}}); }
  tensor.add_(1);
  const Snapshot second({{"all", tensor}});
  tensor.add_(1);
  EXPECT_TRUE(first.copies().at("half").equal(ramp().narrow(0, 32, 32)));
  EXPECT_TRUE(second.copies().at("all").equal(ramp().add(1)));
}

TEST(Snapshot, CopiesAtOnceWhatItCannotWatch) {
  const at::Tensor tensor = ramp();
  auto* exported = tensor.data_ptr<float>();
  tensor.storage().unsafeGetStorageImpl()->set_resizable(false);  // as Tensor.numpy() does
  EXPECT_EQ(Snapshot::unwatchable_bytes({{"w", tensor}}), tensor.nbytes());
  const Snapshot snapshot({{"w", tensor}});
  exported[5] = -1;
  EXPECT_TRUE(snapshot.copies().at("w").equal(ramp()));
}

TEST(Snapshot, ReportsAWriteThatBypassesLibtorch) {
  if (!watches_writes()) {
    GTEST_SKIP() << "this libtorch has no hook for writes";
  }
  std::array<float, 64> memory{};
  const Snapshot snapshot({{"mapped", at::from_blob(memory.data(), {64})}});
  memory[0] = 1;
  const Error error = caught([&] { snapshot.copies(); });
  EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
  EXPECT_THAT(error.message(), ::testing::HasSubstr("changed outside PyTorch"));
}

}  // namespace
}  // namespace millrace
