#include "millrace/tools/bench/rule_cost.h"

#include <ATen/Parallel.h>

#include <atomic>
#include <barrier>
#include <exception>
#include <memory>
#include <mutex>
#include <thread>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/error.h"
#include "millrace/comm/exchange/exchange.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::bench {
namespace {

constexpr double kRuleTimeoutS = 600;
// A rank that spins while it waits would take processor time; in a world of more ranks than there
// are cores none does.
constexpr int kRanksOfWorld = 1024;

// A rule whose server's time is taken.
class TimedServer final : public Rule {
 public:
  TimedServer(std::unique_ptr<Rule> rule, double& server_s)
      : rule_(std::move(rule)), server_s_(server_s) {}
  Task begin(Port& port) override { return rule_->begin(port); }
  Task gradients_ready(Port& port, Range range, bool last) override {
    return rule_->gradients_ready(port, range, last);
  }
  Task step(Port& port) override { return rule_->step(port); }
  Task finish(Port& port) override { return rule_->finish(port); }
  Task settle(Port& port, Vector& result) override { return rule_->settle(port, result); }
  Task serve(Port& port) override {
    const double start_s = thread_cpu_s();
    Task life = rule_->serve(port);
    co_await life;
    server_s_ += thread_cpu_s() - start_s;
  }

 private:
  std::unique_ptr<Rule> rule_;
  double& server_s_;
};

// One replica of one run.
class Replica {
 public:
  Replica(const RuleSubject& subject, const std::string& rule, const Value& options, int rank,
          InprocWorld& world)
      : subject_(subject),
        rank_(rank),
        communicator_(world.communicator(rank)),
        optimizer_(make_optimizer(subject.train, subject.layout)),
        weights_(subject.weights.clone()),
        gradient_(subject.gradients.front().clone()) {
    const RuleEntry& entry = find_rule(rule);
    RuleConfig config;
    config.num_members = kCostReplicas;
    config.member = rank;
    config.options = settle_rule(entry, options);
    config.matrices = subject.matrices;
    ExchangeSetup setup;
    setup.rule = rule;
    setup.dtype = gradient_.scalar_type();
    setup.elements = gradient_.numel();
    setup.work = [this](double, double updates) { add_work(updates); };
    for (int member = 0; member < kCostReplicas; ++member) {
      setup.replicas.push_back(member);
    }
    exchange_ = std::make_unique<Exchange>(
        setup, entry.traits, std::make_unique<TimedServer>(entry.make(config), server_s_),
        *communicator_);
  }

  void segment(int64_t first_step, int64_t num_steps) {
    Transfer transfer;
    const StageTensors tensors{gradient_, weights_, weights_};
    exchange_->begin(weights_);
    for (int64_t step = first_step; step < first_step + num_steps; ++step) {
      const double start_s = thread_cpu_s();
      const auto turn = static_cast<std::size_t>(step + rank_) % subject_.gradients.size();
      gradient_.copy_(subject_.gradients[turn]);
      fill_s_ += thread_cpu_s() - start_s;
      const auto samples = static_cast<double>(subject_.train.batch);
      update_ = {.step = step,
                 .samples = samples,
                 .own_samples = samples / kCostReplicas,
                 .lr = subject_.train.lr};
      exchange_->reduce(update_, tensors, transfer);
      exchange_->step(update_, tensors, optimizer_step(), transfer);
      exchange_->take_beside();
    }
    exchange_->finish(tensors, optimizer_step(), transfer);
    moved_ += static_cast<double>(transfer.bytes) / static_cast<double>(gradient_.nbytes());
  }

  // Of segments since the last call; all but own_s, which one replica does not know.
  RuleCosts take_costs() {
    RuleCosts costs{.update_s = std::exchange(update_s_, 0),
                    .server_s = std::exchange(server_s_, 0),
                    .updates = std::exchange(num_updates_, 0),
                    .moved = std::exchange(moved_, 0)};
    costs.passes = Port::kPassesOfAnUpdate * (work_.exchange(0) - costs.updates);
    return costs;
  }
  double take_fill_s() { return std::exchange(fill_s_, 0); }

 private:
  // An update's worth of work each; also by the server's thread.
  void add_work(double updates) {
    double known = work_.load();
    while (!work_.compare_exchange_weak(known, known + updates)) {
    }
  }

  OptimizerStep optimizer_step() {
    return [this](const at::Tensor& current, at::Tensor& target, at::Tensor& gradient,
                  double samples, bool delta_only) {
      const double start_s = thread_cpu_s();
      optimizer_->update(current, target, gradient,
                         {.samples = samples, .lr = update_.lr, .delta_only = delta_only});
      update_s_ += thread_cpu_s() - start_s;
      num_updates_ += 1;
    };
  }

  const RuleSubject& subject_;
  int rank_;
  std::unique_ptr<Communicator> communicator_;
  std::unique_ptr<Optimizer> optimizer_;
  at::Tensor weights_;
  at::Tensor gradient_;
  Update update_;
  double fill_s_ = 0;
  double update_s_ = 0;
  double server_s_ = 0;
  double num_updates_ = 0;
  double moved_ = 0;
  std::atomic<double> work_{0};
  std::unique_ptr<Exchange> exchange_;  // ends first
};

}  // namespace

RuleCosts measure_rule(const RuleSubject& subject, const std::string& rule, const Value& options) {
  InprocWorld world(kRanksOfWorld, kRuleTimeoutS);
  std::barrier meeting(kCostReplicas + 1);
  std::vector<RuleCosts> costs(kCostReplicas);
  std::vector<double> fill_s(kCostReplicas);
  std::mutex failure_mutex;
  std::exception_ptr failure;
  std::vector<std::thread> threads;
  threads.reserve(kCostReplicas);
  for (int rank = 0; rank < kCostReplicas; ++rank) {
    threads.emplace_back([&, rank] {
      at::set_num_threads(1);
      const auto r = static_cast<std::size_t>(rank);
      int meetings_left = 3;
      try {
        Replica replica(subject, rule, options, rank, world);
        replica.segment(0, kCostWarmSteps);
        replica.take_costs();
        replica.take_fill_s();
        for (; meetings_left > 1; --meetings_left) {
          meeting.arrive_and_wait();
        }
        replica.segment(kCostWarmSteps, kCostSteps);
        costs[r] = replica.take_costs();
        fill_s[r] = replica.take_fill_s();
      } catch (const std::exception& error) {
        const std::lock_guard<std::mutex> lock(failure_mutex);
        failure = failure ? failure : std::current_exception();
        world.abort(Error(ErrorCode::kInternal, error.what()));
      }
      for (; meetings_left > 0; --meetings_left) {
        meeting.arrive_and_wait();
      }
    });
  }
  meeting.arrive_and_wait();  // all are warm
  const double start_s = process_cpu_s();
  meeting.arrive_and_wait();
  meeting.arrive_and_wait();  // all are done
  const double end_s = process_cpu_s();
  for (std::thread& thread : threads) {
    thread.join();
  }
  if (failure) {
    std::rethrow_exception(failure);
  }
  RuleCosts mean;
  double own_s = end_s - start_s;
  const double each = 1.0 / static_cast<double>(kCostReplicas * kCostSteps);
  for (std::size_t rank = 0; rank < costs.size(); ++rank) {
    own_s -= fill_s[rank];
    for (double RuleCosts::*part : {&RuleCosts::update_s, &RuleCosts::server_s, &RuleCosts::updates,
                                    &RuleCosts::passes, &RuleCosts::moved}) {
      mean.*part += each * (costs[rank].*part);
    }
  }
  mean.own_s = each * own_s;
  return mean;
}

}  // namespace millrace::bench
