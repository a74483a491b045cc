#include "millrace/planning/config/keys.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <map>

#include "millrace/planning/collective/codec.h"
#include "millrace/planning/collective/top_k.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/schedule/policy.h"
#include "tests/base/caught.h"
#include "tests/planning/config/config_testing.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

// A configuration in which the key is unset and would have an effect.
std::string toml_without(const RunKey& key) {
  std::map<std::string, std::string> needs = {
      {"emulate", "[emulate]"},
      {"train.loss_scale", "train.precision = 'fp16'"},
      {"train.loss_scale_steps", "train.precision = 'fp16'"},
      {"train.lr_decay", "train = {lr_schedule = 'step', lr_step_epochs = 1}"},
      {"train.lr_end", "train.lr_schedule = 'cosine'"},
      {"train.lr_power", "train.lr_schedule = 'polynomial'"}};
  for (const CodecEntry& codec : codecs()) {
    for (const auto& option : codec.options) {
      needs["parallel." + option.first] = "parallel.codec = '" + std::string(codec.name) + "'";
    }
  }
  return needs[needs.contains(key.path) ? key.path : key.table()];
}

void add_shared_late_defaults(RunConfig& config) {
  ParallelConfig& parallel = config.parallel;
  parallel.boundary_ratio = parallel.boundary_ratio.value_or(kDefaultTopKRatio);
  for (const PolicyEntry& policy : policies()) {
    parallel.policy_options = with_defaults(parallel.policy_options, policy.options);
  }
  for (const CodecEntry& codec : codecs()) {
    parallel.codec_options = with_defaults(parallel.codec_options, codec.options);
  }
}

TEST(RunKeys, EverySharedKeyMatchesTheParser) {
  for (const RunKey& key : run_keys()) {
    if (key.is_shared) {
      expect_key_matches_parser(key, toml_without(key), add_shared_late_defaults);
    }
  }
  EXPECT_TRUE(run_config_from(parse_toml("[parallel]", "run.toml"), WorkloadSource::kCaller)
                  .parallel.auto_workers);
}

TEST(RunKeys, EachIsListedOnce) {
  for (const RunKey& key : run_keys()) {
    EXPECT_EQ(std::ranges::count(run_keys(), key.path, &RunKey::path), 1) << key.path;
  }
  EXPECT_THAT(keys_page(), HasSubstr("policy `aggregate` and policy `vertical_aggregate`."));
}

TEST(RunKeys, AnAcceptedKeyMustBeListed) {
  for (const RunKey& key : run_keys()) {
    const std::string path = key.table().empty() ? "added" : key.table() + ".added";
    for (const char* value : {" = 1", " = {}"}) {
      const Document document = parse_toml(path + value, "run.toml");
      const Error error = caught([&] { check_keys_are_listed(document.root); });
      EXPECT_EQ(error.code(), ErrorCode::kInternal);
      EXPECT_THAT(error.message(), HasSubstr(path + " needs a row"));
    }
  }
}

}  // namespace
}  // namespace millrace
