// Runs the fuzz targets without libFuzzer, so that they and their seeds keep up with the parsers.
#include <gtest/gtest.h>

#include <filesystem>
#include <set>

#include "tests/fuzz/target.h"
#include "tests/support/needs_methods.h"

namespace millrace::testing {
namespace {

TEST(FuzzReplay, EverySeedIsAccepted) {
  for (const FuzzTarget& target : fuzz_targets()) {
    const std::vector<std::string> seeds = target.seeds();
    EXPECT_FALSE(seeds.empty()) << target.name;
    for (const std::string& seed : seeds) {
      EXPECT_NO_THROW(target.parse(seed)) << target.name << ": " << seed;
    }
  }
}

TEST(FuzzReplay, TruncatedSeedsAreAcceptedOrRejected) {
  for (const FuzzTarget& target : fuzz_targets()) {
    for (const std::string& seed : target.seeds()) {
      for (std::size_t size = 0; size < seed.size(); size += 1 + seed.size() / 50) {
        EXPECT_NO_THROW(accepts(target, seed.substr(0, size))) << target.name << ", " << size;
      }
    }
  }
}

TEST(FuzzReplay, InputsThatRevealedBugsAreAcceptedOrRejected) {
  std::set<std::string> names;
  for (const FuzzTarget& target : fuzz_targets()) {
    names.insert(target.name);
    for (const std::string& input : saved_inputs(target)) {
      EXPECT_NO_THROW(accepts(target, input)) << target.name << ": " << input;
    }
  }
  for (const auto& folder : std::filesystem::directory_iterator("tests/fuzz/inputs")) {
    EXPECT_TRUE(names.contains(folder.path().filename().string()) || !has_methods())
        << folder << " has no target";
  }
}

}  // namespace
}  // namespace millrace::testing
