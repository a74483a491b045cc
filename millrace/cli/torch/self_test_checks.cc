#include "millrace/cli/torch/self_test_checks.h"

#include <ATen/ops/full.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <thread>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cuda.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/self_test_models.h"
#include "millrace/comm/engines.h"
#include "millrace/model/device.h"
#include "millrace/model/float32_mode.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace {
namespace {

constexpr int64_t kSelfTestSteps = 4;
constexpr int64_t kSelfTestBatch = 12;
constexpr double kSelfTestTimeoutS = 10;

struct SelfTestCase {
  Model (*model)(at::ScalarType) = &internal::dense_test_model;
  int stages = 1;
  int replicas = 1;
  int parts = 1;  // of tensor parallelism
  const char* schedule = "1f1b";
  int microbatches = 2;
  Shard shard = Shard::kNothing;
  int64_t bucket_bytes = 0;
  void (*configure)(TrainConfig&) = nullptr;  // changes float64 SGD with a rate of 0.05
  bool resumes = false;                       // from a checkpoint, halfway
  // Of the loss and each state tensor, relative to the larger of 1 and its largest value. Sums in
  // another order stay far below this, and the updates far above.
  double tolerance = 1e-9;
};

// One case's model, data and plan on one device.
class SelfTestRun {
 public:
  SelfTestRun(const SelfTestCase& test, const std::string& device, World* world) {
    TrainConfig& train = setup.train;
    train.batch = kSelfTestBatch;
    train.lr = 0.05;
    train.dtype = "float64";
    train.device = device;
    if (test.configure != nullptr) {
      test.configure(train);
    }
    model_ = test.model(float_dtype(train.dtype));
    data_ = std::make_unique<internal::SelfTestData>(model_, order_.num_samples());
    setup.model = &model_;
    setup.world = world;
    setup.plan = even_plan(test);
    if (auto* joined = dynamic_cast<JoinedWorld*>(world)) {  // as under collective = "auto"
      setup.plan.backend_collectives = true;
      joined->reduce_by({}, nullptr, Sums::kBackend);
    }
  }
  SelfTestRun(const SelfTestRun&) = delete;
  SelfTestRun& operator=(const SelfTestRun&) = delete;

  // The final state, and the test loss as "loss".
  StateDict train(bool resumes = false) const {
    auto session = std::make_unique<Session>(setup);
    const int64_t first = resumes ? kSelfTestSteps / 2 : 0;
    if (resumes) {
      session->train(*data_, order_, 0, 0, first, {});
      session = reloaded(*session, first);
    }
    session->train(*data_, order_, 0, first, kSelfTestSteps - first, {});
    const LossSums sums = session->evaluator().evaluate(*data_, kSelfTestBatch);
    StateDict state = {{"loss", at::full({}, sums.loss / sums.weight, at::kDouble)}};
    for (const NamedTensor& each : session->state().gather_everywhere()) {
      state[each.name] = each.tensor.clone();
    }
    return state;
  }

  SessionSetup setup{};

 private:
  Plan even_plan(const SelfTestCase& test) const {
    Plan plan;
    plan.schedule = test.schedule;
    plan.microbatches = test.microbatches;
    plan.shard = test.shard;
    plan.split_parts = test.parts;
    plan.bucket_bytes = test.bucket_bytes;
    plan.workers = test.stages * test.replicas * test.parts;
    plan.stages.resize(static_cast<std::size_t>(test.stages));
    const std::vector<std::string> names = model_.layer_names();
    for (std::size_t l = 0; l < names.size(); ++l) {
      plan.stages[l * plan.stages.size() / names.size()].layers.push_back(names[l]);
    }
    for (int rank = 0; rank < plan.workers; ++rank) {
      const auto stage = static_cast<std::size_t>(rank / (test.replicas * test.parts));
      plan.stages[stage].ranks.push_back(rank);
    }
    return plan;
  }

  std::unique_ptr<Session> reloaded(Session& session, int64_t step) const {
    const ScratchFolder folder;
    CheckpointManifest manifest;
    manifest.model = model_.name;
    manifest.step = step;
    manifest.batch = kSelfTestBatch;
    manifest.optimizer = setup.train.optimizer;
    const std::string path =
        save_session(session, model_, setup.train, folder.file("checkpoints"), std::move(manifest));
    auto next = std::make_unique<Session>(setup);
    load_session(*next, find_resume_point(nullptr, path, true).value());
    return next;
  }

  Model model_;
  std::unique_ptr<Dataset> data_;
  SampleOrder order_{kSelfTestSteps * kSelfTestBatch - 1, kSelfTestBatch, 1};  // a short last step
};

[[noreturn]] void fail_self_test(const std::string& finding) {
  throw Error(ErrorCode::kInternal, finding);
}

std::string compare_with_cpu(const SelfTestCase& test, const std::string& device, World* world) {
  const ExactFloat32 exact;
  const StateDict expected = SelfTestRun(test, "cpu", nullptr).train();
  const StateDict found = SelfTestRun(test, device, world).train(test.resumes);
  double largest = 0;
  for (const auto& [name, tensor] : expected) {
    const double difference = found.at(name).sub(tensor).abs().max().item<double>() /
                              std::max(1.0, tensor.abs().max().item<double>());
    if (std::isnan(difference) || difference > test.tolerance) {
      fail_self_test(fmt::format("{} differs from the CPU's by {:.2g}; the tolerance is {:g}", name,
                                 difference, test.tolerance));
    }
    largest = std::max(largest, difference);
  }
  return fmt::format("differs from the CPU by at most {:.2g}", largest);
}

SelfTestCheck training_check(std::string name, const SelfTestCase& test, int processes = 1) {
  return {std::move(name),
          [test](const std::string& device, World* world) {
            return compare_with_cpu(test, device, world);
          },
          processes};
}

// The profile cache tells GPUs apart by this name.
std::string check_device_name(const std::string& device, World* /*world*/) {
  const at::Device first = compute_device(device, 0);
  std::string name = device_name(first);
  if (first.is_cuda() && name == first.str()) {
    fail_self_test("the driver does not name the GPU, so other GPUs would reuse its profiles");
  }
  std::set<std::string> identities;
  for (const Gpu& gpu : first.is_cuda() ? cuda_driver().gpus : std::vector<Gpu>()) {
    if (gpu.uuid.empty() || !identities.insert(gpu.uuid).second) {
      fail_self_test("a GPU has no UUID of its own, so plans may misjudge its memory");
    }
  }
  return name;
}

std::string check_links(const std::string& device, World* world) {
  const Cluster cluster = world == nullptr ? measure_cluster(2, "self-test", device)
                                           : measure_cluster(*world, "self-test", device);
  const NetworkLevel& link = cluster.levels.back();
  if (world == nullptr && compute_device(device, 0) == compute_device(device, 1)) {
    return format_seconds(link.latency_s) + " between two streams of one device";
  }
  return fmt::format("{} and {}/s between two devices", format_seconds(link.latency_s),
                     format_bytes(link.bandwidth_bytes_per_s));
}

std::string check_streams(const std::string& device, World* /*world*/) {
  constexpr int kRanks = 3;
  const c10::impl::VirtualGuardImpl guard(compute_device(device, 0).type());
  std::mutex mutex;
  std::map<int, c10::Stream> streams;  // by rank
  SelfTestRun run({.replicas = kRanks}, device, nullptr);
  run.setup.before_action = [&](int rank, const Action& /*action*/) {
    const std::lock_guard lock(mutex);
    streams.insert_or_assign(rank, guard.getStream(guard.getDevice()));
  };
  run.train();
  std::set<std::pair<std::string, c10::StreamId>> distinct;
  std::vector<std::string> places;
  for (const auto& [rank, stream] : streams) {
    places.push_back(fmt::format("rank {} on {}", rank, stream.device().str()));
    if (stream.device() != compute_device(device, rank)) {
      fail_self_test(places.back() + ", which is not its device");
    }
    if (stream != guard.getDefaultStream(stream.device())) {
      distinct.emplace(stream.device().str(), stream.id());
    }
  }
  if (std::ssize(distinct) != kRanks) {
    fail_self_test(fmt::format("{} ranks have {} streams of their own", kRanks, distinct.size()));
  }
  return join(places, ", ") + ", each on its own stream";
}

// Rank 1 stays away from the second all-reduce. Rank 0's wait must end with Millrace's own error.
std::string check_timeout(const std::string& device, World* world) {
  SelfTestRun run({.replicas = 2}, device, world);
  int reductions = 0;
  run.setup.before_action = [&](int rank, const Action& action) {
    if (action.kind == ActionKind::kReduce && ++reductions == 2 && rank == 1) {
      const double deadline_s = monotonic_s() + 3 * kSelfTestTimeoutS;
      while (!world->first_cause() && monotonic_s() < deadline_s) {
        std::this_thread::sleep_for(std::chrono::milliseconds(20));
      }
    }
  };
  try {
    run.train();
  } catch (const Error& error) {
    if (reductions < 2 || (world->leads() && error.code() != ErrorCode::kTimeout)) {
      throw;
    }
    return "the wait ended with a timeout";
  }
  fail_self_test("an all-reduce without one of its ranks did not time out");
}

void use_adamw(TrainConfig& train) {
  train.optimizer = "adamw";
  train.lr = 0.01;
}

void use_clipping(TrainConfig& train) { train.clip_norm = 0.05; }
void use_float32(TrainConfig& train) { train.dtype = "float32"; }

template <Precision kPrecision>
void use_precision(TrainConfig& train) {
  use_float32(train);
  train.precision = kPrecision;
  train.loss_scale = 64;  // no step overflows, on either side
}

}  // namespace

const std::vector<SelfTestCheck>& self_test_checks() {
  static const std::vector<SelfTestCheck> checks = {
      {.name = "device-name", .run = &check_device_name, .needs_device = true},
      {.name = "streams", .run = &check_streams, .needs_device = true},
      {.name = "links", .run = &check_links, .needs_device = true},
      training_check("one-rank", {}),
      training_check("float32", {.configure = &use_float32, .tolerance = 1e-5}),
      // About twice the rounding error of each format.
      training_check(
          "bf16", {.stages = 2, .configure = &use_precision<Precision::kBf16>, .tolerance = 1e-2}),
      training_check(
          "fp16", {.stages = 2, .configure = &use_precision<Precision::kFp16>, .tolerance = 1e-3}),
      training_check("pipeline", {.stages = 2}),
      training_check("weight-stashing", {.stages = 2, .schedule = "pipedream", .microbatches = 1}),
      training_check("data-parallel", {.replicas = 2}),
      training_check("buckets", {.replicas = 2, .bucket_bytes = 1024}),
      training_check("tensor-parallel", {.parts = 2}),
      training_check("zero-3", {.replicas = 2, .shard = Shard::kZero3, .configure = &use_adamw}),
      training_check("clipping", {.stages = 2, .replicas = 2, .configure = &use_clipping}),
      training_check("dropout", {.model = &internal::dropout_test_model, .replicas = 2}),
      training_check("image-layers", {.model = &internal::image_test_model, .replicas = 2}),
      training_check("token-layers", {.model = &internal::token_test_model, .stages = 2}),
      training_check("checkpoint", {.stages = 2, .configure = &use_adamw, .resumes = true}),
      training_check("processes-pipeline", {.stages = 2}, 2),
      training_check("processes-stashing",
                     {.stages = 2, .schedule = "pipedream", .microbatches = 1}, 2),
      training_check("processes-data-parallel", {.replicas = 2, .configure = &use_clipping}, 2),
      training_check("processes-zero-3", {.replicas = 2, .shard = Shard::kZero3}, 2),
      {.name = "processes-links", .run = &check_links, .processes = 2, .needs_device = true},
      {.name = "processes-timeout",
       .run = &check_timeout,
       .processes = 2,
       .timeout_s = kSelfTestTimeoutS}};
  return checks;
}

std::string why_skipped(const SelfTestCheck& check, const std::string& device) {
  const at::Device first = compute_device(device, 0);
  if (first.is_cpu()) {
    return check.needs_device ? "needs a GPU" : "";
  }
  if (check.processes == 1) {
    return "";
  }
  if (const int count = count_devices(first.type()); count < check.processes) {
    return fmt::format("needs {} GPUs, found {}", check.processes, count);
  }
  if (at::Device(device).has_index()) {
    return "needs a GPU for each process; use --device cuda";
  }
  const std::vector<std::string> engines = built_engines();
  return std::ranges::find(engines, "nccl") == engines.end() ? "this build has no NCCL backend"
                                                             : "";
}

}  // namespace millrace
