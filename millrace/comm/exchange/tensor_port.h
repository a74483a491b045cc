// TensorPort: a rule's port on tensors and a Communicator. Waits block, so a rule's tasks never
// stop half-way here. Used by Exchange only, from one thread: the worker's for a replica, the
// server's for a server.
//
// A message is one tensor: the vector's elements and, behind them, room for the numbers. A vector
// of the rule's own has that room too, so give() and receive() hand memory over without a copy.
// On a device only the numbers pass through the host, and a message without a vector stays there.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Stream.h>

#include <array>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/comm/communicator.h"
#include "millrace/comm/exchange/background.h"
#include "millrace/comm/exchange/tensor_vector.h"
#include "millrace/model/device/streams.h"
#include "millrace/planning/rule/port.h"

namespace millrace {

// The boxes of a rank at which threads of a stage's exchange receive.
enum class RuleLane { kReplica, kServer, kBackground, kSecondBackground };
inline uint16_t rule_lane(int stage, RuleLane lane) {
  return static_cast<uint16_t>(1 + 4 * stage + static_cast<int>(lane));
}

// Who meets, and where. `member`: among `replicas`, or Port::kServer.
struct PortPlace {
  int stage = 0;
  int member = 0;
  std::vector<int> replicas;  // world ranks of the stage, ascending
  std::vector<int> nodes;     // of each, numbered from 0
  at::ScalarType dtype = at::kFloat;
  int64_t elements = 0;     // of weights and gradient
  bool concurrent = false;  // background reductions take turns on two threads
  at::Device device = at::kCPU;
  bool in_fixed_order = false;  // see BucketSetup
};

// A reduction in the background, for the trace: from when the rule asked for it until it was done;
// by monotonic_s().
struct BesideReduction {
  double start_s = 0;
  double end_s = 0;
  Transfer transfer{};
  Range range{};
};

// Called with the range of an awaited background reduction, unless it is the last that was started:
// what it does overlaps with the later ones.
using RangeReduced = std::function<void(Range range)>;

// The optimizer's step on a flat gradient sum: `target` = `current` + delta, or the delta alone.
using OptimizerStep = std::function<void(const at::Tensor& current, at::Tensor& target,
                                         at::Tensor& gradient, double samples, bool delta_only)>;

// What a rule's own work takes on an emulated device: returns when so many times an update's
// seconds have passed since `start_s`. Empty: it takes what it takes.
using RuleWork = std::function<void(double start_s, double updates)>;

class TensorPort final : public Port {
 public:
  // `communicator` is the thread's own; one that receives at the lanes of the stage's rules.
  TensorPort(PortPlace place, Communicator& communicator);

  // Elements of a message that are its vector's.
  static int64_t vector_elements(const at::Tensor& message);

  // What the tasks see from now on. Undefined tensors: not there.
  void bind(const at::Tensor& gradient, const at::Tensor& current, const at::Tensor& target);
  void bind(const Update& update) { update_ = update; }
  void bind(double loss) { loss_ = loss; }
  void bind(OptimizerStep optimizer) { optimizer_ = std::move(optimizer); }
  void bind(RuleWork work) { work_ = std::move(work); }
  void set_on_reduced(RangeReduced on_reduced) { on_reduced_ = std::move(on_reduced); }
  // Waits until the work since the last message, reduction or end of a task is done; does nothing
  // where no RuleWork is bound.
  void finish_work();
  // A tensor of the caller's as a vector, until the next call.
  Vector& wrap(const at::Tensor& tensor) {
    set(wrapped_, tensor);
    return wrapped_;
  }
  // What was waited and moved since the last call.
  Transfer take_transfer() { return std::exchange(transfer_, Transfer{}); }
  // The background reductions that were awaited since the last call, in the order of asking.
  std::vector<BesideReduction> take_beside() { return std::exchange(awaited_, {}); }

  int member() const override { return place_.member; }
  int num_members() const override { return static_cast<int>(place_.replicas.size()); }
  int node_of(int member) const override {
    return place_.nodes.at(static_cast<std::size_t>(member));
  }
  int64_t num_elements() const override { return place_.elements; }
  const Update& update() const override { return update_; }
  Vector& gradient() override;
  Vector& current() override;
  Vector& weights() override;
  Vector& make_vector(int64_t size) override;
  void apply(Vector& gradient, double samples) override;
  void apply_to(Vector& delta, Vector& gradient, double samples) override;
  void send(int to, int kind, const Vector* vector, const Numbers& numbers) override;
  void give(int to, int kind, Vector& vector, const Numbers& numbers) override;
  int make_group(const std::vector<int>& members) override;
  int64_t start_all_reduce(Vector& vector, Range range, int group) override;
  double now_s() const override { return monotonic_s(); }
  double loss() const override { return loss_; }
  void charge(int64_t elements) override;

 protected:
  bool ready() override;
  Message take() override { return taken_; }

 private:
  struct Meeting {
    std::vector<int> ranks;
    std::unique_ptr<Group> group;  // of the thread's own
  };
  // A thread for background reductions, and what only it uses.
  struct BackgroundLane {
    std::unique_ptr<Communicator> communicator;
    c10::Stream stream{c10::Stream::DEFAULT, at::Device(at::kCPU)};
    std::map<int, std::unique_ptr<Group>> groups;  // by the port's number for them
    Background thread;                             // ends before what its work uses
  };

  struct Started {
    BesideReduction reduction{};
    DeviceEvent done{};                         // on a lane's stream
    std::unique_ptr<PendingCollective> work{};  // in place of a lane
  };

  Transfer await_started(int64_t number);
  int64_t num_lanes() const { return place_.concurrent ? 2 : 1; }
  void add_work(double updates);
  void set(TensorVector& vector, const at::Tensor& tensor);
  at::Tensor message_memory(int64_t size, at::Device device);
  MessageTag tag(int to, int from, int kind) const;
  int rank_of(int member) const;
  void post(int to, int kind, at::Tensor message, const Numbers& numbers);
  void adopt(const at::Tensor& message, Vector* into);
  static at::Tensor range_of(const at::Tensor& tensor, Range range);
  static void reduce(Group& group, const at::Tensor& tensor, Range range, Transfer& transfer);

  const PortPlace place_;
  Communicator& communicator_;
  Update update_;
  double loss_ = 0;
  OptimizerStep optimizer_;
  RuleWork work_;
  RangeReduced on_reduced_;
  double work_began_s_ = 0;
  double work_updates_ = 0;  // to be waited for, from work_began_s_ on
  TensorVector gradient_;
  TensorVector current_;
  TensorVector target_;
  TensorVector wrapped_;
  std::vector<std::unique_ptr<TensorVector>> vectors_;
  // What the last message took the place of, for the next one that is sent: the allocator maps
  // large blocks anew each time, and touching their pages takes longer than a rule's arithmetic.
  at::Tensor spare_;
  std::deque<Meeting> meetings_;  // by group; places stay
  Message taken_;
  Transfer transfer_;
  int64_t num_started_ = 0;
  std::map<int64_t, Started> started_;  // by number; a lane adds its own when they are done
  std::vector<BesideReduction> awaited_;
  std::mutex started_mutex_;
  // Reduction n runs on lane n % num_lanes(). Last, so that the threads end first.
  std::array<BackgroundLane, 2> lanes_;
};

}  // namespace millrace
