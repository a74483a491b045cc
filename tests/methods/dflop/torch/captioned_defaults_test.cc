#include <gtest/gtest.h>

#include <filesystem>

#include "tests/runtime/train/listed_defaults.h"

namespace millrace {
namespace {

TEST(ListedCaptionDefaults, OfDebiansImages) {
  if (!std::filesystem::exists("/usr/share/datasets/fashion-mnist")) {
    GTEST_SKIP() << "dataset-fashion-mnist is not installed";
  }
  expect_listed_data_defaults("captioned-images");
}

}  // namespace

}  // namespace millrace
