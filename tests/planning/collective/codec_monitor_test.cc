#include "millrace/planning/collective/codec_monitor.h"

#include <gmock/gmock.h>

#include <cmath>
#include <string>
#include <vector>

#include "millrace/planning/collective/top_k.h"
#include "tests/planning/collective/codecs.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

SignalLoss loss_through(const Codec& codec, const std::vector<float>& values) {
  std::vector<std::byte> bytes(static_cast<std::size_t>(codec.wire_bytes(std::ssize(values))));
  codec.encode(values, bytes);
  return signal_loss(codec, values, bytes);
}

class CodecMonitor : public ::testing::Test {
 protected:
  std::shared_ptr<const Codec> monitored(const BoundaryCodec& choice) {
    return monitor_link_codecs({{{1, 2}, make_link_codec(choice)}},
                               [this](const std::string& text) { warnings.push_back(text); })
        .at({1, 2});
  }

  std::vector<std::string> warnings;
};

// Like a pretrained transformer's activations: by squares, the error would be 5%.
TEST_F(CodecMonitor, AnOutlierDoesNotHideTheLossOfAllOtherValues) {
  std::vector<float> values(3001, 1.0F);
  values[7] = 1000;
  const SignalLoss loss = loss_through(*make_top_k(2000), values);
  EXPECT_DOUBLE_EQ(loss.lost, 0.75);
  EXPECT_DOUBLE_EQ(loss.zeroed, 3000.0 / 3001);
}

TEST_F(CodecMonitor, ZerosAndNegligibleValuesAreNoLoss) {
  EXPECT_EQ(loss_through(*make_top_k(2), {0, 0, 0, 0}).lost, 0);
  EXPECT_EQ(loss_through(*make_top_k(2), {0, 3, 0, 0}).zeroed, 0);
  const auto fp16 = find_codec("fp16").make({});
  EXPECT_LT(loss_through(*fp16, {1, 1e-9F, 1e-9F, 1e-9F}).lost, 1e-8);
  EXPECT_EQ(loss_through(*fp16, {1e6F, 1}).lost, 0) << "an overflow is reported elsewhere";
  EXPECT_EQ(loss_through(*fp16, {std::nanf(""), 1}).lost, 0);
}

TEST_F(CodecMonitor, WarnsOnceAndChangesNoValue) {
  const std::shared_ptr<const Codec> codec = monitored({.name = "top-k", .ratio = 2});
  EXPECT_NE(dynamic_cast<const Sparsifier*>(codec.get()), nullptr);
  for (int i = 0; i < 5; ++i) {
    EXPECT_THAT(passed(*codec, {1, -4, 2, 3}), ElementsAre(0, -4, 0, 0));
  }
  EXPECT_THAT(
      warnings,
      ElementsAre(HasSubstr("loses 60% of the signal between stages 1 and 2, and turns 75%")));
}

TEST_F(CodecMonitor, FindsALossThatBeginsLateAndInOneDirection) {
  const std::shared_ptr<const Codec> codec = monitored({.name = "fp16"});
  for (int i = 0; i < 5000; ++i) {
    passed(*codec, {1, 2});
  }
  EXPECT_THAT(warnings, IsEmpty());
  for (int i = 0; i < 251; ++i) {
    passed(*codec, {1, 2});
    passed(*codec, {1e-9F, 2e-9F});
  }
  EXPECT_THAT(warnings, ElementsAre(HasSubstr("loses 100%")));
}

}  // namespace
}  // namespace millrace
