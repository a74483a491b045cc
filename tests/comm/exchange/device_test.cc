// Exchange rules and ZeRO's collectives on the test device, compared bit for bit with the host.
#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/full.h>
#include <gmock/gmock.h>

#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/exchange/exchange.h"
#include "millrace/comm/exchange/kept_memory.h"
#include "millrace/comm/exchange/shard_group.h"
#include "millrace/comm/exchange/tensor_vector.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/planning/rule/arithmetic.h"
#include "tests/comm/transport/threads.h"
#include "tests/support/test_device.h"

namespace millrace {
namespace {

using millrace::testing::take_device_traffic;
using millrace::testing::test_device;

constexpr int kReplicas = 4;
constexpr int kUpdates = 4;
constexpr int64_t kElements = 1001;

at::Device device_of(int rank, bool on_device) {
  return on_device ? test_device(rank % 2) : at::Device(at::kCPU);
}

at::Tensor waves(double phase, at::Device device) {
  return at::arange(kElements, at::kFloat).add(phase).sin().to(device);
}

int64_t take_traffic_bytes() {
  const auto traffic = take_device_traffic();
  return traffic.to_device + traffic.to_host;
}

void descend(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient, double samples,
             bool delta_only) {
  const at::Tensor delta = gradient.mul(-0.3 / samples);
  target.copy_(delta_only ? delta : current.add(delta));
  gradient.zero_();
}

struct RuleCase {
  std::string rule;
  std::string options = "{}";
  int64_t bucket_bytes = 0;
  bool uses_host = false;
};

// Every rule with its defaults, and options that take other paths within a few updates.
std::vector<RuleCase> rule_cases() {
  std::vector<RuleCase> cases = {
      {.rule = "bsp", .bucket_bytes = 1024},
      {"pipe-sgd", R"({"width": 3})"},
      {"diloco", R"({"tau": 3})"},
      {"gosgd", R"({"probability": 1.0})"},
      {"easgd", R"({"tau": 2, "alpha": 0.3})"},
      {"downpour", R"({"n_push": 2, "n_fetch": 2})"},
      {"decentralized", R"({"topology": "complete"})"},
      {"daso", R"({"node_size": 2, "skip": 2, "period": 2, "warmup": 1})"},
      {"slim", R"({"refresh": 2})", 0, true},
      {"gradient-flow", R"({"density": 0.3, "chunk": 64, "momentum": 0.9, "decay": 0.01})", 0,
       true}};
  for (const RuleEntry& entry : rules()) {
    cases.push_back(
        {.rule = entry.name, .uses_host = entry.name == "slim" || entry.name == "powersgd"});
  }
  return cases;
}

class Replica {
 public:
  Replica(const RuleCase& of, std::unique_ptr<Communicator> communicator, bool on_device)
      : communicator_(std::move(communicator)), rank_(communicator_->rank()) {
    setup_.rule = of.rule;
    setup_.rule_options = parse_json(of.options, "the options").root;
    setup_.replicas = {0, 1, 2, 3};
    setup_.elements = kElements;
    setup_.matrices = {{16, 30, 32}};
    setup_.buckets.bytes = of.bucket_bytes;
    setup_.device = device_of(rank_, on_device);
    weights_ = waves(0, setup_.device);
    goal_ = waves(0.7 * (rank_ + 1), setup_.device);
  }

  // With a new rule object. `resumes`: it takes over what the last one kept, as from a checkpoint.
  void run_segment(bool resumes) {
    auto next = std::make_unique<Exchange>(setup_, *communicator_);
    if (resumes) {
      SavingMemory saving;
      exchange_->keep(weights_, saving);
      LoadingMemory loading(saving.take());
      next->keep(weights_, loading);
    }
    exchange_ = std::move(next);
    const std::unique_ptr<Group> all = communicator_->group(setup_.replicas);
    exchange_->begin(weights_);
    // Replicas take turns where the order of arrival matters.
    const int turns = exchange_->traits().ordered ? kReplicas : 1;
    for (int i = 0; i < kUpdates * turns; ++i) {
      if (i % turns == rank_ % turns) {
        update();
      }
      all->barrier();
    }
    results.push_back(weights_.clone());
    exchange_->finish({{}, weights_, weights_}, descend, transfer_);
    const at::Tensor settled = exchange_->settle(weights_);
    if (setup_.rule != "gosgd") {  // whose last pushes race
      results.push_back(settled.defined() ? settled : weights_.clone());
    }
  }

  std::vector<at::Tensor> results;

 private:
  void update() {
    const StageTensors tensors{weights_.sub(goal_), weights_, weights_, 1.0 + rank_};
    const Update now{step_++, 10, rank_ + 1.0, 0.3};
    if (exchange_->traits().overlaps) {
      exchange_->ready(now, tensors, {600, kElements}, transfer_);
      exchange_->ready(now, tensors, {0, 600}, transfer_);
    }
    exchange_->reduce(now, tensors, transfer_);
    exchange_->step(now, tensors, descend, transfer_);
  }

  const std::unique_ptr<Communicator> communicator_;
  const int rank_;
  ExchangeSetup setup_;
  std::unique_ptr<Exchange> exchange_;
  at::Tensor weights_;
  at::Tensor goal_;
  Transfer transfer_;
  int64_t step_ = 0;
};

struct RuleOutcome {
  std::vector<at::Tensor> results;  // of all replicas, on the host
  int64_t first_segment_bytes = 0;  // between the host and the devices
};

RuleOutcome run_rule(const RuleCase& of, bool on_device) {
  InprocWorld world(kReplicas, 60);
  std::vector<std::unique_ptr<Replica>> replicas;
  for (int rank = 0; rank < kReplicas; ++rank) {
    replicas.push_back(std::make_unique<Replica>(of, world.communicator(rank), on_device));
  }
  const auto run_segment = [&](bool resumes) {
    const auto errors = run_ranks(kReplicas, [&](int rank) {
      try {
        replicas[static_cast<std::size_t>(rank)]->run_segment(resumes);
      } catch (const std::exception& error) {
        world.abort(Error(ErrorCode::kInternal, error.what()));
        throw;
      }
    });
    EXPECT_EQ(thrown(errors), "");
    return thrown(errors).empty();
  };
  RuleOutcome outcome;
  take_device_traffic();
  const bool ran = run_segment(false);
  outcome.first_segment_bytes = take_traffic_bytes();
  if (ran && of.rule != "gosgd") {
    run_segment(true);
  }
  for (const auto& replica : replicas) {
    for (const at::Tensor& result : replica->results) {
      outcome.results.push_back(result.cpu());
    }
  }
  return outcome;
}

TEST(ExchangeOnDevice, EveryRuleGivesTheBitsOfTheHost) {
  for (const RuleCase& each : rule_cases()) {
    SCOPED_TRACE(each.rule + " " + each.options);
    const RuleOutcome host = run_rule(each, false);
    const RuleOutcome device = run_rule(each, true);
    ASSERT_FALSE(host.results.empty());
    EXPECT_FALSE(at::equal(host.results.front(), waves(0, at::kCPU)));
    ASSERT_EQ(device.results.size(), host.results.size());
    for (std::size_t i = 0; i < host.results.size(); ++i) {
      EXPECT_TRUE(at::equal(device.results[i], host.results[i])) << i;
    }
    if (each.rule == "bsp") {
      EXPECT_EQ(device.first_segment_bytes, 0);
    } else if (!each.uses_host) {
      // Only the numbers of messages: 32 bytes at each end of at most 60.
      EXPECT_LT(device.first_segment_bytes, 4 * kElements);
    }
  }
}

TEST(ExchangeOnDevice, ReadingElementsOnADeviceIsAnError) {
  TensorVector vector;
  vector.hold(waves(0, test_device()));
  const auto read = [&vector] { visit(vector, [](auto /*values*/) {}); };
  EXPECT_THAT(read, ::testing::ThrowsMessage<Error>(::testing::HasSubstr("rule/host_copy.h")));
}

// Each replica's `sums` become their former value plus the sum of all gradients.
void reduce_and_gather(const std::vector<at::Tensor>& gradients,
                       const std::vector<at::Tensor>& sums) {
  InprocWorld world(3, 60);
  const auto errors = run_ranks(3, [&](int rank) {
    const auto communicator = world.communicator(rank);
    ShardGroup group(*communicator, 0, {0, 1, 2});
    const at::Tensor& whole = sums[static_cast<std::size_t>(rank)];
    const ShardRange range = shard_range(rank, 3, whole.numel());
    const at::Tensor own = whole.narrow(0, range.begin, range.size());
    group.finish_reduce_scatter(
        group.start_reduce_scatter(gradients[static_cast<std::size_t>(rank)]), own, true);
    group.finish_all_gather(group.start_all_gather(own, whole.numel()), whole);
  });
  EXPECT_EQ(thrown(errors), "");
}

TEST(ExchangeOnDevice, ZeroCollectivesAddInMemberOrderWithoutTheHost) {
  for (const at::ScalarType dtype : {at::kFloat, at::kBFloat16}) {
    for (const int64_t size : {int64_t{1}, kElements}) {
      std::vector<at::Tensor> gradients;
      std::vector<at::Tensor> sums;
      at::Tensor expected = at::full({size}, 0.0F);
      for (int rank = 0; rank < 3; ++rank) {
        const at::Tensor gradient = waves(rank + 0.5, at::kCPU).narrow(0, 0, size).to(dtype);
        expected = expected.add(gradient.to(at::kFloat));
        gradients.push_back(gradient.to(device_of(rank, true)));
        sums.push_back(at::full({size}, 0.1F).to(device_of(rank, true)));
      }
      take_device_traffic();
      reduce_and_gather(gradients, sums);
      EXPECT_EQ(take_traffic_bytes(), 0);
      for (const at::Tensor& sum : sums) {
        EXPECT_TRUE(at::equal(sum.cpu(), at::full({size}, 0.1F).add(expected))) << dtype << size;
      }
    }
  }
}

}  // namespace
}  // namespace millrace
