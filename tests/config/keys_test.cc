#include "millrace/config/keys.h"

#include <gmock/gmock.h>

#include <map>

#include "millrace/base/text.h"
#include "millrace/collective/codec.h"
#include "millrace/collective/top_k.h"
#include "millrace/config/parse.h"
#include "millrace/schedule/policy.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;

// A configuration in which the key is unset and would have an effect.
Document document_without(const RunKey& key) {
  std::map<std::string, std::string> needs = {
      {"emulate", "[emulate]"},
      {"graph", "parallel.graph = 'bgl'"},
      {"graph.gamma", "parallel.graph = 'pipegcn'"},
      {"graph.shuffle_chunks", "parallel.graph = 'gnnpipe'"},
      {"graph.smoothing", "parallel.graph = 'pipegcn'"},
      {"parallel.graph", "model.name = 'gcn'"},
      {"train.local", "[train.local]"},
      {"train.loss_scale", "train.precision = 'fp16'"},
      {"train.loss_scale_steps", "train.precision = 'fp16'"},
      {"train.lr_decay", "train = {lr_schedule = 'step', lr_step_epochs = 1}"},
      {"train.lr_end", "train.lr_schedule = 'cosine'"},
      {"train.lr_power", "train.lr_schedule = 'polynomial'"},
      {"train.out_of_core", "[train.out_of_core]"}};
  for (const CodecEntry& codec : codecs()) {
    for (const auto& option : codec.options) {
      needs["parallel." + option.first] = "parallel.codec = '" + std::string(codec.name) + "'";
    }
  }
  return parse_toml("name = 'run'\n" + needs[needs.contains(key.path) ? key.path : key.table()],
                    "run.toml");
}

// Adds the defaults that apply after parsing, and forgets which keys were stated.
RunConfig parsed_with_late_defaults(const Document& document) {
  RunConfig config = with_stated_defaults(run_config_from(document, WorkloadSource::kCaller));
  ParallelConfig& parallel = config.parallel;
  parallel.boundary_ratio = parallel.boundary_ratio.value_or(kDefaultTopKRatio);
  for (const PolicyEntry& policy : policies()) {
    parallel.policy_options = with_defaults(parallel.policy_options, policy.options);
  }
  for (const CodecEntry& codec : codecs()) {
    parallel.codec_options = with_defaults(parallel.codec_options, codec.options);
  }
  if (config.train.local) {
    config.train.local->queue_depth = config.train.local->queue_depth.value_or(kDefaultQueueDepth);
  }
  return config;
}

bool is_default_of(const RunKey& key, const std::string& value) {
  Document document = document_without(key);
  const RunConfig unset = parsed_with_late_defaults(document);
  apply_setting(document, key.path + "=" + value);
  try {
    return parsed_with_late_defaults(document) == unset;
  } catch (const Error&) {
    return false;
  }
}

TEST(RunKeys, StatingTheListedDefaultChangesNothing) {
  for (const RunKey& key : run_keys()) {
    if (!key.default_value.empty()) {
      EXPECT_TRUE(is_default_of(key, key.default_value)) << key.path;
    }
  }
  EXPECT_TRUE(run_config_from(parse_toml("[parallel]", "run.toml"), WorkloadSource::kCaller)
                  .parallel.auto_workers);
}

// If the parser ignored a key in its document, any default would pass.
TEST(RunKeys, AnotherValueIsNotTakenForTheDefault) {
  for (const RunKey& key : run_keys()) {
    for (const char* value : {"7", "0.7", "true", "false", "other"}) {
      EXPECT_EQ(is_default_of(key, value), key.default_value == value) << key.path << "=" << value;
    }
  }
}

TEST(RunKeys, AKeyWithoutADefaultStaysUnset) {
  for (const RunKey& key : run_keys()) {
    if (!key.default_value.empty() || key.path == "name") {
      continue;
    }
    const Value root = to_value(parsed_with_late_defaults(document_without(key)));
    const Value* value = &root;
    for (const std::string& name : split(key.path, '.')) {
      ASSERT_NE(value, nullptr) << key.path;
      value = value->find(name);
    }
    EXPECT_EQ(value, nullptr) << key.path;
  }
}

TEST(RunKeys, TheParserReadsEveryListedKey) {
  for (const RunKey& key : run_keys()) {
    Document document = document_without(key);
    apply_setting(document, key.path + "=[[]]");
    const Error error = caught([&] { parsed_with_late_defaults(document); });
    EXPECT_THAT(error.key().value_or(""), HasSubstr(key.path));
    EXPECT_THAT(error.message(), Not(HasSubstr("unknown key"))) << key.path;
  }
}

TEST(RunKeys, AnAcceptedKeyMustBeListed) {
  for (const std::string path : {"added", "train.added", "train.local.added"}) {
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
