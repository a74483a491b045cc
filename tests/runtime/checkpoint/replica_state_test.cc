#include <ATen/ops/equal.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <map>
#include <memory>

#include "millrace/base/file.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/session.h"
#include "tests/base/caught.h"
#include "tests/support/torch/checkpoints.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

struct RuleCase {
  std::string rule;
  std::map<std::string, Value> options{};
  std::string optimizer = "sgd";
  bool has_own_state = true;  // beyond a checkpoint that any layout can load
};

// Names the test.
std::ostream& operator<<(std::ostream& out, const RuleCase& each) {
  return out << each.rule << " with " << each.optimizer;
}

class ReplicaStateOnDisk : public ::testing::Test {
 protected:
  ReplicaStateOnDisk()
      : dir_((fs::temp_directory_path() / ("millrace-replicas-" + std::to_string(::getpid())))
                 .string()) {
    fs::remove_all(dir_);
  }
  ~ReplicaStateOnDisk() override { fs::remove_all(dir_); }

  static TrainConfig config_of(const RuleCase& each) {
    TrainConfig config;
    config.batch = 8;
    config.lr = 0.02;
    config.optimizer = each.optimizer;
    if (each.optimizer == "sgd") {
      config.momentum = 0.9;
    }
    config.dtype = "float64";
    return config;
  }
  std::unique_ptr<Session> session_of(const RuleCase& each, const std::vector<int>& stages = {3, 4},
                                      int replicas = 4) const {
    Plan plan = testing::plan_of(model_, stages, replicas, "1f1b");
    plan.rule = each.rule;
    for (const auto& [key, value] : each.options) {
      plan.rule_options.set(key, value);
    }
    return std::make_unique<Session>(
        SessionSetup{.model = &model_, .plan = plan, .policy = "", .train = config_of(each)});
  }
  std::string save(Session& session) const {
    CheckpointManifest manifest;
    manifest.model = "mlp4";
    manifest.step = 10;
    manifest.batch = 8;
    manifest.samples = data_.size();
    manifest.optimizer = "sgd";
    return save_session(session, model_, {}, dir_, manifest);
  }

  Model model_ = testing::mlp4();
  testing::TensorData data_ = testing::mlp4_data(240);
  SampleOrder order_{240, 8, 1};
  std::string dir_;
};

::testing::AssertionResult are_equal(const std::vector<NamedTensor>& a,
                                     const std::vector<NamedTensor>& b) {
  if (a.size() != b.size()) {
    return ::testing::AssertionFailure() << a.size() << " tensors, " << b.size();
  }
  for (std::size_t i = 0; i < a.size(); ++i) {
    if (a[i].name != b[i].name || !at::equal(a[i].tensor, b[i].tensor)) {
      return ::testing::AssertionFailure() << a[i].name << " and " << b[i].name << " differ";
    }
  }
  return ::testing::AssertionSuccess();
}

// --- rules that give the same bits in every run

class Resumed : public ReplicaStateOnDisk, public ::testing::WithParamInterface<RuleCase> {};

// Both end a segment at step 11. Periods are such that 11 lies within one.
TEST_P(Resumed, GoesOnBitForBitAsTheUninterruptedRun) {
  const RuleCase& each = GetParam();
  const auto whole = session_of(each);
  whole->train(data_, order_, 0, 0, 11, {});
  whole->train(data_, order_, 0, 11, 13, {});

  const auto first = session_of(each);
  first->train(data_, order_, 0, 0, 11, {});
  const std::string path = save(*first);
  EXPECT_EQ(!read_checkpoint(path).manifest.replica_tensors.empty(), each.has_own_state);

  const auto second = session_of(each);
  EXPECT_TRUE(load_checkpoint(path, *second));
  second->train(data_, order_, 0, 11, 13, {});
  EXPECT_TRUE(are_equal(second->state().gather(), whole->state().gather()));
  EXPECT_TRUE(are_equal(second->replicas().save().tensors, whole->replicas().save().tensors));

  // Without it the run is another one: so it was needed.
  if (each.has_own_state) {
    const auto third = session_of(each);
    load_checkpoint(path, *third, false);
    third->train(data_, order_, 0, 11, 13, {});
    EXPECT_FALSE(are_equal(third->state().gather(), whole->state().gather()));
  }
}

INSTANTIATE_TEST_SUITE_P(
    Rules, Resumed,
    ::testing::Values(
        RuleCase{.rule = "bsp", .has_own_state = false}, RuleCase{.rule = "bsp-average"},
        RuleCase{.rule = "local-sgd"},
        RuleCase{.rule = "pipe-sgd", .options = {{"warmup", Value::of(3)}}},
        RuleCase{.rule = "gradient-flow",
                 .options = {{"density", Value::of(0.2)},
                             {"chunk", Value::of(8)},
                             {"momentum", Value::of(0.9)},
                             {"warmup", Value::of(2)},
                             {"ramp", Value::of(12)}}},
        RuleCase{.rule = "daso",
                 .options = {{"node_size", Value::of(2)},
                             {"skip", Value::of(2)},
                             {"wait", Value::of(1)},
                             {"period", Value::of(3)},
                             {"max_skip", Value::of(4)},
                             {"threshold", Value::of(0.9)},
                             {"patience", Value::of(0)}}},
        RuleCase{.rule = "decentralized"},
        RuleCase{.rule = "decentralized", .optimizer = "accum-adam"},
        RuleCase{.rule = "decentralized", .options = {{"topology", Value::of("exponential")}}},
        RuleCase{.rule = "diloco", .options = {{"tau", Value::of(4)}}},
        RuleCase{.rule = "powersgd", .options = {{"rank", Value::of(1)}, {"warmup", Value::of(3)}}},
        RuleCase{.rule = "cdd"}, RuleCase{.rule = "swap", .options = {{"tau", Value::of(3)}}},
        RuleCase{.rule = "server-sync"},
        RuleCase{.rule = "slim", .options = {{"period", Value::of(2)}, {"refresh", Value::of(3)}}}),
    [](const auto& tested) {
      std::string name =
          tested.param.rule + "_" + tested.param.optimizer + std::to_string(tested.index);
      std::replace(name.begin(), name.end(), '-', '_');
      return name;
    });

// --- all rules

class Kept : public ReplicaStateOnDisk {};

// What is loaded is what was saved, of rules by order of arrival too.
TEST_F(Kept, IsTheSameAfterSavingAndLoadingUnderEveryRule) {
  for (const RuleEntry& entry : rules()) {
    const RuleCase each{.rule = entry.name};
    const auto first = session_of(each);
    first->train(data_, order_, 0, 0, 11, {});
    const std::string path = save(*first);
    const auto second = session_of(each);
    EXPECT_TRUE(load_checkpoint(path, *second)) << entry.name;
    EXPECT_TRUE(are_equal(second->state().gather(), first->state().gather())) << entry.name;
    EXPECT_TRUE(are_equal(second->replicas().save().tensors, first->replicas().save().tensors))
        << entry.name;
    second->train(data_, order_, 0, 11, 13, {});
    fs::remove_all(dir_);
  }
}

// Replicas under `easgd` are where they were, and so is the center.
TEST_F(Kept, HoldsReplicasAndServer) {
  const RuleCase each{.rule = "easgd", .options = {{"tau", Value::of(3)}}};
  const auto session = session_of(each);
  session->train(data_, order_, 0, 0, 11, {});
  std::map<std::string, at::Tensor> saved;
  for (const NamedTensor& tensor : session->replicas().save().tensors) {
    saved[tensor.name] = tensor.tensor;
  }
  for (int replica = 0; replica < 4; ++replica) {
    const std::string name = "stage1.replica" + std::to_string(replica) + ".part0/weights";
    ASSERT_TRUE(saved.contains(name));
    EXPECT_TRUE(at::equal(saved[name], session->ranks().held(1, replica).versions.newest()));
  }
  ASSERT_TRUE(saved.contains("stage1.replica0.part0/rule/server"));
  EXPECT_FALSE(at::equal(saved["stage1.replica0.part0/rule/server"],
                         saved["stage1.replica0.part0/weights"]));
  ASSERT_TRUE(saved.contains("stage1.replica2.part0/rule/updates"));
  EXPECT_EQ(*saved["stage1.replica2.part0/rule/updates"].data_ptr<double>(), 11);
}

TEST_F(Kept, FitsWithoutAnOptionThatCameLater) {
  const Value layout = session_of({.rule = "gradient-flow"})->replicas().layout();
  EXPECT_EQ(layout.find("options")->find("messages"), nullptr);
}

TEST_F(Kept, IsLeftOutWhereRuleOrLayoutDiffer) {
  const RuleCase easgd{.rule = "easgd", .options = {{"tau", Value::of(3)}}};
  const auto session = session_of(easgd);
  session->train(data_, order_, 0, 0, 11, {});
  const ReplicaState state = session->replicas().save();
  EXPECT_TRUE(session_of(easgd)->replicas().load(state));
  EXPECT_FALSE(session_of({.rule = "asgd"})->replicas().load(state));
  EXPECT_FALSE(session_of({.rule = "easgd"})->replicas().load(state)) << "another tau";
  EXPECT_FALSE(session_of(easgd, {2, 5})->replicas().load(state)) << "another cut";
  const auto fewer = session_of(easgd, {3, 4}, 2);
  const at::Tensor before = fewer->ranks().held(0).versions.newest().clone();
  EXPECT_FALSE(fewer->replicas().load(state));
  EXPECT_TRUE(at::equal(fewer->ranks().held(0).versions.newest(), before));
}

// The warm start of GPU A-SGD. A server that began anywhere else would move the replicas away from
// the checkpoint at their first fetch; steps at this learning rate change nothing visible.
TEST_F(Kept, DownpourStartsFromACheckpointOfOneReplica) {
  const auto single = session_of({.rule = "bsp"}, {7}, 1);
  const at::Tensor initial = single->ranks().held(0).versions.newest().clone();
  single->train(data_, order_, 0, 0, 10, {});
  const at::Tensor warm = single->ranks().held(0).versions.newest();
  ASSERT_GT(warm.sub(initial).abs().max().item<double>(), 1e-4);

  Plan plan = testing::plan_of(model_, {7}, 4, "1f1b");
  plan.rule = "downpour";
  TrainConfig slow = config_of({.rule = "downpour"});
  slow.lr = 1e-12;
  Session clients({.model = &model_, .plan = plan, .policy = "", .train = slow});
  load_checkpoint(save(*single), clients);
  clients.train(data_, order_, 0, 10, 2, {});
  for (int replica = 0; replica < 4; ++replica) {
    const at::Tensor moved = clients.ranks().held(0, replica).versions.newest().sub(warm);
    EXPECT_LT(moved.abs().max().item<double>(), 1e-8) << replica;
  }
}

TEST_F(Kept, RefusesADamagedFile) {
  const auto session = session_of({.rule = "decentralized"});
  session->train(data_, order_, 0, 0, 5, {});
  const std::string path = save(*session);
  const std::string file = (fs::path(path) / "replicas.safetensors").string();
  std::string content = read_file(file);
  content.back() = static_cast<char>(content.back() ^ 1);
  write_file_atomically(file, content);
  const Error error = caught([&] { load_checkpoint(path, *session); });
  EXPECT_EQ(error.code(), ErrorCode::kBadFile);
  EXPECT_NE(std::string(error.what()).find("damaged"), std::string::npos) << error.what();
}

}  // namespace
}  // namespace millrace
