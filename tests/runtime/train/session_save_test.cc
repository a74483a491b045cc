// Checkpoints that several processes write, at once or in the background.
#include "millrace/runtime/train/state/session_save.h"

#include <ATen/ops/equal.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/randn.h>
#include <c10/util/accumulate.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <chrono>
#include <filesystem>
#include <fstream>
#include <limits>

#include "millrace/base/clock.h"
#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/model/whole_parameter.h"
#include "millrace/runtime/train/state/copy_budget.h"
#include "millrace/runtime/train/state/state_parts.h"
#include "tests/base/caught.h"
#include "tests/comm/joined/joined_testing.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/checkpoints.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

class SessionSaveTest : public ::testing::Test {
 protected:
  SessionSaveTest() { config_.optimizer = "adam"; }

  Plan replicas(int count, Shard shard = Shard::kNothing) const {
    Plan plan = testing::plan_of(model_, {7}, count, "1f1b");
    plan.shard = shard;
    return plan;
  }
  void in_processes(const Plan& plan, int count, const std::function<void(Session&)>& body) const {
    Worlds worlds = count > 1 ? joined_worlds(plan.workers, count, 60) : Worlds();
    const auto errors = run_ranks(count, [&](int process) {
      World* world = count > 1 ? worlds[static_cast<std::size_t>(process)].get() : nullptr;
      Session session(
          {.model = &model_, .world = world, .plan = plan, .policy = "", .train = config_});
      body(session);
    });
    EXPECT_EQ(thrown(errors), "");
  }
  void train(Session& session, int64_t step) const {
    session.train(data_, SampleOrder(data_.size(), config_.batch, 1), 0, step, 1, {});
  }
  SaveRequest request(int64_t step, bool may_copy) const {
    SaveRequest made;
    made.dir = dir_;
    made.manifest.batch = config_.batch;
    made.manifest.step = step;
    made.may_copy = [may_copy](int64_t /*bytes*/) { return may_copy; };
    return made;
  }
  // `state` is empty outside process 0.
  void expect_latest_holds(const Session& session, const StateDict& state) const {
    if (!session.world().leads()) {
      return;
    }
    const StateDict stored = by_name(read_checkpoint(resolve_checkpoint(dir_)).tensors);
    ASSERT_EQ(stored.size(), state.size());
    for (const auto& [name, tensor] : state) {
      EXPECT_TRUE(at::equal(stored.at(name), tensor)) << name;
    }
  }
  // Returns once process 0 has learnt the outcome without a collective call.
  static void await_outcome(const Session& session, const SessionSave& save) {
    const double deadline_s = monotonic_s() + 60;
    while (session.world().leads() && !save.is_committed() && !save.has_failed()) {
      ASSERT_LT(monotonic_s(), deadline_s);
      std::this_thread::sleep_for(std::chrono::milliseconds(2));
    }
  }
  static int64_t count_files(const std::string& folder) {
    return std::distance(std::filesystem::directory_iterator(folder),
                         std::filesystem::directory_iterator());
  }

  const Model model_ = testing::mlp4();
  const testing::TensorData data_ = testing::mlp4_data(36);
  TrainConfig config_ = testing::config_of(12, 0.01);
  const ScratchFolder folder_;
  const std::string dir_ = folder_.file("checkpoints");
};

TEST_F(SessionSaveTest, AnyLayoutLoadsWhatAnyOtherWrote) {
  const std::vector<std::pair<Plan, int>> layouts = {
      {replicas(1), 1},
      {replicas(4), 2},
      {replicas(2, Shard::kZero1), 2},
      {replicas(3, Shard::kZero3), 3},
      {testing::plan_of(model_, {4, 3}, 2, "1f1b"), 4}};
  for (const auto& saving : layouts) {
    in_processes(saving.first, saving.second, [&](Session& session) {
      train(session, 0);
      SessionSave(session, model_, config_, request(1, false)).finish(session.world());
      expect_latest_holds(session, testing::state_of(session));
    });
    EXPECT_EQ(count_files(resolve_checkpoint(dir_)), saving.second + 1) << "with the manifest";
    for (const auto& loading : layouts) {
      in_processes(loading.first, loading.second, [&](Session& session) {
        EXPECT_TRUE(load_checkpoint(dir_, session));
        expect_latest_holds(session, testing::state_of(session));
      });
    }
  }
}

TEST_F(SessionSaveTest, ABackgroundSaveCommitsItsOwnStepWhileTrainingGoesOn) {
  for (const int count : {1, 3}) {
    in_processes(replicas(count), count, [&](Session& session) {
      train(session, 0);
      const StateDict state = testing::state_of(session);
      const at::Tensor users = at::ones({3});
      SaveRequest with_users = request(count, true);
      with_users.user_tensors["own"] = users;
      SessionSave save(session, model_, config_, with_users);
      EXPECT_TRUE(save.is_in_background());
      users.zero_();
      const auto append_to_stream_state = [&] {
        if (session.world().leads()) {
          save.edit_manifest([](CheckpointManifest& manifest) { manifest.stream_state += 'x'; });
        }
      };
      append_to_stream_state();
      train(session, 1);
      await_outcome(session, save);
      expect_latest_holds(session, state);
      append_to_stream_state();
      save.finish(session.world());
      CheckpointReader reader(save.path());
      EXPECT_EQ(reader.manifest().stream_state, "xx");
      EXPECT_TRUE(at::equal(reader.read_user_tensors().at(0).tensor, at::ones({3})));
      EXPECT_EQ(count_files(save.path()), count + 2) << "no receipt is left";
    });
  }
}

TEST_F(SessionSaveTest, BackgroundSavesShareMemoryThatABlockingSaveReleases) {
  in_processes(replicas(1), 1, [&](Session& session) {
    const auto memory = std::make_shared<HostCopies>();
    for (const int step : {0, 1, 2}) {
      train(session, step);
      SaveRequest sharing = request(step + 1, step < 2);
      sharing.memory = memory;
      SessionSave(session, model_, config_, sharing).finish(session.world());
      expect_latest_holds(session, testing::state_of(session));
      EXPECT_EQ(memory->capacity_bytes() > 0, step < 2);
    }
  });
}

TEST(StateCopies, TheirMemoryGrowsAndIsReused) {
  HostCopies memory;
  const at::Tensor large = at::randn({9'000'001});
  ASSERT_TRUE(memory.reserve(64));
  ASSERT_TRUE(memory.reserve(HostCopies::padded(4 * large.numel())));
  const at::Tensor copy = memory.add(large);
  EXPECT_TRUE(at::equal(copy, large));
  memory.clear();
  ASSERT_TRUE(memory.reserve(64));
  EXPECT_EQ(memory.add(at::ones({3})).data_ptr(), copy.data_ptr());
  EXPECT_FALSE(memory.reserve(int64_t{1} << 60));
}

TEST_F(SessionSaveTest, AllStreamIfOneProcessHasNoRoom) {
  in_processes(replicas(2), 2, [&](Session& session) {
    SessionSave save(session, model_, config_, request(0, session.world().leads()));
    EXPECT_FALSE(save.is_in_background());
    save.finish(session.world());
    expect_latest_holds(session, testing::state_of(session));
  });
}

TEST_F(SessionSaveTest, AnotherProcessesBackgroundFailureReachesAllAndCostsNoCheckpoint) {
  in_processes(replicas(2), 2, [&](Session& session) {
    const StateDict state = testing::state_of(session);
    SessionSave(session, model_, config_, request(0, true)).finish(session.world());
    if (!session.world().leads()) {
      session.ranks().held(0, 1).versions.newest().fill_(std::numeric_limits<double>::infinity());
    }
    SessionSave save(session, model_, config_, request(1, true));
    await_outcome(session, save);
    try {
      save.finish(session.world());
      ADD_FAILURE() << "an infinite weight was saved";
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), ErrorCode::kDiverged) << error.what();
    }
    expect_latest_holds(session, state);
  });
  EXPECT_EQ(count_files(dir_), 2) << "the first checkpoint and `latest`";
}

TEST_F(SessionSaveTest, ARunThatFailsStillCompletesItsBackgroundSave) {
  in_processes(replicas(1), 1, [&](Session& session) {
    EXPECT_TRUE(SessionSave(session, model_, config_, request(0, true)).is_in_background());
    expect_latest_holds(session, testing::state_of(session));
  });
}

TEST_F(SessionSaveTest, ACopyMustBeWorthItAndFitBesideThePlan) {
  in_processes(replicas(1), 1, [](Session& session) {
    ResolvedRun run;
    run.cluster.memory_bytes = 1e9;
    run.predicted.ranks.emplace_back().memory.weight_bytes = 900'000'000;
    const auto copies = [&](int64_t bytes) {
      return should_copy_state(run, session.world(), bytes);
    };
    EXPECT_FALSE(copies(1000));
    EXPECT_TRUE(copies(40'000'000));
    EXPECT_FALSE(copies(60'000'000));
    run.config.train.checkpoint_in_background = true;
    EXPECT_TRUE(copies(1000));
    EXPECT_FALSE(copies(60'000'000));
    run.config.train.device = "cuda";  // the plan then takes no host memory
    EXPECT_TRUE(copies(60'000'000));
    EXPECT_FALSE(copies(int64_t{1} << 60));
  });
}

TEST(StateCopies, ThePlanCountsThemOnlyIfTheyFit) {
  ResolvedRun run;
  run.profile.layers.emplace_back().name = "layer";
  run.profile.layers.back().parameter_bytes = 100'000'000;
  run.simulated_as.optimizer_buffers = 2;
  run.plan.stages.push_back({{"layer"}, {0, 1}});
  run.plan.memory.assign(2, MemoryUse{.weight_bytes = 400'000'000});
  const auto predicted = [&run](double limit_bytes) {
    run.cluster.memory_bytes = limit_bytes;
    predict_state_copies(run);
    return run.plan.memory.back().total_while_saving();
  };
  EXPECT_EQ(predicted(1e9), 550'000'000);
  EXPECT_EQ(predicted(6e8), 400'000'000);
  run.config.train.checkpoint_in_background = false;
  EXPECT_EQ(predicted(1e9), 400'000'000);
}

TEST(StateParts, AThousandReplicasWriteEqualSharesOfAValidManifest) {
  constexpr int kReplicas = 1024;
  std::vector<StatePiece> state;
  int64_t total = 0;
  for (const int64_t rows : {32000, 1, 4096, 0, 11008}) {
    state.push_back({TensorEntry{std::to_string(rows), "layer", "float32", {rows, 4096}}});
    total += rows * 4096;
  }
  std::vector<std::vector<StatePiece>> shares;
  for (int process = 0; process < kReplicas; ++process) {
    shares.push_back(share_of_pieces(state, process, kReplicas));
  }
  CheckpointManifest manifest;
  manifest.batch = 1;
  manifest.tensors = sliced_entries(shares);
  // The parser checks that the slices cover each tensor exactly.
  manifest = manifest_from(parse_json(to_json(to_value(manifest)), "manifest.json"));
  ASSERT_EQ(manifest.tensors.size(), state.size());
  std::map<std::string, int64_t> elements;
  for (const TensorEntry& entry : manifest.tensors) {
    for (const TensorSlice& slice : entry.slices) {
      elements[slice.file] += c10::multiply_integers(slice.shape);
    }
  }
  for (int process = 0; process < kReplicas; ++process) {
    // Shares begin at multiples of 16 elements.
    EXPECT_LE(std::abs(elements[part_file_name(process)] - total / kReplicas), 16) << process;
  }
}

// As under ZeRO, every process has a share of every tensor.
TEST_F(SessionSaveTest, TheSlicesOfAThousandShardsStayOutOfTheManifest) {
  constexpr int kProcesses = 1024;
  const at::Tensor whole = at::randn({2000, 13}, at::kFloat);
  CheckpointWriter writer(dir_, request(1, false).manifest, 1);
  std::vector<std::vector<StatePiece>> shares;
  TensorChecksums checksums;
  for (int process = 0; process < kProcesses; ++process) {
    std::vector<StatePiece>& own = shares.emplace_back();
    std::vector<NamedTensor> stored;
    for (const char* name : {"weight", "weight/m", "weight/v"}) {
      const StatePiece all{
          entry_of({name, "layer", whole}), 0, {}, [&] { return whole.flatten(); }};
      own.push_back(share_of_pieces(std::vector<StatePiece>(1, all), process, kProcesses).at(0));
      for (const RangeSlice& each : stored_slices(own.back(), process)) {
        const at::Tensor values = elements_in(own.back().values(), each.source);
        stored.push_back({each.slice.key, "", values.reshape(each.slice.shape)});
        checksums[each.slice.key] = crc32_of(values.data_ptr(), values.nbytes());
      }
    }
    EXPECT_LE(most_tensor_slices(own), 3);
    std::ofstream(writer.hidden_path() + "/" + part_file_name(process))
        << encode_safetensors(stored);
  }
  writer.edit([&](CheckpointManifest& manifest) {
    manifest.tensors = sliced_entries(shares);
    for (TensorEntry& entry : manifest.tensors) {
      for (TensorSlice& slice : entry.slices) {
        slice.crc32 = checksums.at(slice.key);
      }
    }
  });
  const std::string path = writer.commit(true);
  EXPECT_LT(std::filesystem::file_size(path + "/manifest.json"), 2000U);
  EXPECT_TRUE(at::equal(CheckpointReader(path).read("weight/v"), whole));

  const auto read = [&] { CheckpointReader(path).read("weight"); };
  writer.edit([](CheckpointManifest& manifest) { ++manifest.tensors.front().shape.front(); });
  EXPECT_THAT(caught(read).what(), ::testing::HasSubstr("slices.safetensors"));
  std::filesystem::remove(path + "/" + part_file_name(1000));
  EXPECT_THAT(caught(read).what(), ::testing::HasSubstr(part_file_name(1000)));
}

}  // namespace
}  // namespace millrace
