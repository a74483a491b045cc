// Custom operations of schedule files, in real runs.
#include "millrace/runtime/operations.h"

#include <ATen/ops/arange.h>
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <map>
#include <mutex>

#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/model/ops/tape.h"
#include "millrace/runtime/train/prepare.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/needs_methods.h"
#include "tests/support/test_device.h"
#include "tests/support/torch/tiny.h"
#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

class CustomOperations : public ::testing::Test {
 protected:
  // A file with GPipe and these statements.
  std::string gpipe_with(const std::string& statements) const {
    const std::string path = folder_.file("mine.sched");
    write_file_atomically(path,
                          "schedule \"mine\" placement linear warm_up M\n"
                          "forwards { repeat M { F(r) } } backwards { repeat M { B(r) } }\n" +
                              statements);
    return path;
  }

  struct Trained {
    std::map<std::string, at::Tensor> state;
    int64_t peak_stash_bytes = 0;
    int64_t host_waits = 0;
  };

  // Two steps of LeNet on two stages, with four microbatches of three samples.
  Trained train_with(const std::string& statements, Recompute recompute = Recompute::kNothing) {
    Plan plan = testing::plan_of(job_.model(), {3, 7}, 1, gpipe_with(statements));
    plan.microbatches = 4;
    plan.recompute = recompute;
    SessionSetup setup = session_setup(job_.model(), plan, job_.config);
    setup.measures_stash = true;
    setup.train.device = device_;
    Session session(setup);
    testing::take_device_counts();
    session.train(*job_.data().train, SampleOrder(job_.data().train->size(), 12, 1), 0, 0, 2, {});
    const int64_t waits = testing::take_device_counts().host_waits;
    return {testing::state_of(session), session.ranks().worker(0).peak_stash_bytes(), waits};
  }

  std::string device_ = "cpu";
  ScratchFolder folder_;
  const PrepareOptions options_{.cache_dir = "", .fresh = false, .profile_s = 0.0};
  const ResolvedRun job_ = prepare(small_run("lenet", "gpipe", {1, 1}), options_);
};

TEST_F(CustomOperations, OffloadKeepsTheBitsAndHoldsOneMicrobatchAtATime) {
  MILLRACE_NEEDS_METHODS();
  const Trained plain = train_with("");
  const Trained offloaded = train_with("operation offload after F");
  EXPECT_GT(offloaded.peak_stash_bytes, 0);
  EXPECT_LT(offloaded.peak_stash_bytes, plain.peak_stash_bytes / 2);
  for (const Trained& other :
       {offloaded, train_with("operation offload after F", Recompute::kStage),
        train_with("split weights lag 1 operation offload after F operation offload after I "
                   "operation offload before F operation offload before W")}) {
    for (const auto& [name, tensor] : plain.state) {
      EXPECT_TRUE(other.state.at(name).equal(tensor)) << name;
    }
  }
}

TEST_F(CustomOperations, OffloadFromADeviceKeepsTheBitsAndAddsNoWait) {
  MILLRACE_NEEDS_METHODS();
  device_ = testing::test_device().str();
  const Trained plain = train_with("");
  const Trained offloaded = train_with("operation offload after F");
  EXPECT_LT(offloaded.peak_stash_bytes, plain.peak_stash_bytes / 2);
  EXPECT_EQ(offloaded.host_waits, plain.host_waits);
  for (const auto& [name, tensor] : plain.state) {
    EXPECT_TRUE(offloaded.state.at(name).equal(tensor)) << name;
  }
}

TEST_F(CustomOperations, AnAddedOperationSeesEveryPassInOrder) {
  MILLRACE_NEEDS_METHODS();
  static std::mutex mutex;
  static std::vector<std::string> seen;  // by stage 0 in step 1
  add_operation({"log", [](const OperationCall& call) -> OperationCleanup {
                   if (call.stage != 0 || call.step != 1 || call.microbatch > 1) {
                     return {};
                   }
                   const auto log = [](const std::string& text) {
                     const std::lock_guard lock(mutex);
                     seen.push_back(text);
                   };
                   log(fmt::format("{}{} {}", to_string(call.pass), call.microbatch,
                                   call.boundary.at(0).numel()));
                   return [log] { log("cleanup"); };
                 }});
  train_with("operation log after F operation log before B");
  // The boundary tensor has 3 x 20 x 14 x 14 elements.
  EXPECT_THAT(seen, ElementsAre("F0 11760", "F1 11760", "cleanup", "B0 11760", "cleanup", "cleanup",
                                "B1 11760", "cleanup"));
  EXPECT_THROW(add_operation({"log", find_operation("offload").run}), Error);
  EXPECT_THROW(add_operation({"empty", nullptr}), Error);
}

TEST_F(CustomOperations, AnUnknownOneIsRejectedBeforeTraining) {
  MILLRACE_NEEDS_METHODS();
  try {
    prepare(small_run("lenet", gpipe_with("operation ofload after F"), {1, 1}), options_);
    FAIL() << "no error";
  } catch (const Error& error) {
    EXPECT_EQ(error.key(), "parallel.schedule");
    EXPECT_THAT(error.message(), HasSubstr("\"ofload\"; choose one of offload"));
  }
}

TEST(Offload, FreesTheOperandsOfATape) {
  MILLRACE_NEEDS_METHODS();
  const at::Tensor values = at::arange(300, at::kDouble);
  at::Tensor operand = values.to(testing::test_device());
  at::Tensor tape = internal::tape_as_tensor(
      internal::Tape(operand, [](at::TensorList leaves) { return Tensors(1, leaves[0].sin()); }));
  const c10::Storage memory = operand.storage();
  const OperationCleanup restore = find_operation("offload").run({.saved = {&operand, &tape}});
  EXPECT_TRUE(memory.unique());
  restore();
  EXPECT_TRUE(operand.cpu().equal(values));
}

TEST(Offload, RestoresViewsWithTheirLayout) {
  MILLRACE_NEEDS_METHODS();
  const at::Tensor view = at::arange(2000, at::kDouble).view({40, 50}).narrow(0, 3, 20).t();
  at::Tensor first = view;
  at::Tensor second = view;
  const OperationCleanup restore = find_operation("offload").run({.saved = {&first, &second}});
  EXPECT_FALSE(first.defined() || second.defined());
  restore();
  EXPECT_TRUE(first.equal(view));
  EXPECT_EQ(first.strides(), view.strides());
  EXPECT_TRUE(first.is_same(second));
}

}  // namespace
}  // namespace millrace
