#include "millrace/methods/out_of_core/out_of_core_config.h"

#include <gtest/gtest.h>

#include <string>

#include "tests/base/caught.h"

namespace millrace {
namespace {

OutOfCoreConfig out_of_core_of(const std::string& toml) {
  const Document document = parse_toml(toml, "run.toml");
  return out_of_core_config_from(Reader(document));
}

TEST(OutOfCoreConfig, ReadsWhatItWrites) {
  EXPECT_EQ(out_of_core_of("tile = 256"), OutOfCoreConfig());
  EXPECT_EQ(out_of_core_of("memory_bytes = 8e6").memory_bytes, 8'000'000);
  const OutOfCoreConfig config = {{1, 0.25, 0.5}, 4096, 1e6, 2e6, 8, TileCaching::kOwn, 5};
  EXPECT_EQ(out_of_core_of(to_toml(to_value(config))), config);
}

TEST(OutOfCoreConfig, NamesTheKeyOfABadValue) {
  for (const std::string line :
       {"speeds = []", "speeds = [1, 0]", "speeds = [2]", "memory_bytes = 0", "tile = 0",
        "tile = 20000", "cache = 'l3'", "host_bytes_per_s = 0", "peer_bytes_per_s = -1",
        "timeout_s = 0", "tiles = 8"}) {
    EXPECT_EQ(caught([&] { out_of_core_of(line); }).key(), line.substr(0, line.find(' ')));
  }
}

}  // namespace
}  // namespace millrace
