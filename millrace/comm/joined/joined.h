// A world of several processes: ranks of this process meet through `inproc`, others through a wire.
// Who uses a Communicator need not know which.
//
// A reduction between processes sums the ranks of each process in place first; one rank of each
// then runs a collective program over the wire (or asks the engine for its own) and hands the sum
// to the others. All members end with the same bits; the order in which an element's parts are
// added depends on ranks and sizes alone.
//
// The wire carries host memory. Device tensors are staged there, unless the world has a device
// backend (device_transfers.h).
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/backend.h"
#include "millrace/comm/wire.h"
#include "millrace/comm/world.h"
#include "millrace/planning/collective/codec.h"

namespace millrace {

struct ChosenCollective {
  std::string name = "ring";  // of `collectives()`
  std::vector<int> grid{};    // of `grid`, see CollectiveConfig
};
// Which collective sums `elements` over the ranks of `leaders` (one a process). Must answer alike
// in all processes.
using ChooseCollective = std::function<ChosenCollective(const std::vector<int>& leaders,
                                                        int64_t elements, int64_t element_bytes)>;

// How groups gather and reduce-scatter. ChooseCollective decides their all-reduce on the host.
enum class Sums : uint8_t {
  kRankOrder,  // by messages, which callers add in rank order
  kBackend,    // on a c10d backend, if the wire has one
};

struct JoinedOptions {
  int num_ranks = 1;      // of all processes; blocks of them by process, see core/world_place.h
  double timeout_s = 60;  // of every wait
  bool follows_progress = false;  // see Timeout; the same in all processes
  double join_timeout_s = 0;      // for the device backend to connect, if that is longer
  ChooseCollective choose;
  // What gradients (reductions of a stage, in float32) are encoded by between processes; null: as
  // they are.
  std::shared_ptr<const Codec> codec;
  std::optional<int> local_process;  // this process's index on its host, if a launcher has set it
  MakeDeviceBackend device_backend;  // in all processes, of one rank each, or in none
  // Whether a silent process is still awaited. That counts as progress. Any thread; optional.
  std::function<bool()> awaits_silent_process{};
};

class JoinedWorld final : public World {
 public:
  JoinedWorld(std::unique_ptr<Wire> wire, JoinedOptions options);
  ~JoinedWorld() override;
  // Connects the device backend, if there is one. In all processes, before any other use. Throws
  // kTimeout or kPeerLost.
  void connect_devices();

  int num_ranks() const override;
  const std::vector<int>& local_ranks() const override;
  int process() const override;
  int num_processes() const override;
  int process_of(int rank) const override;
  std::string engine() const override;
  int place_on_host(int rank) const override;
  int device_place(int rank) const override;
  // Whether "native" is among what reductions may be done by.
  bool offers_native() const;
  std::unique_ptr<Communicator> communicator(int rank) override;
  void abort(const Error& cause) override;
  std::optional<Error> first_cause() const override;
  // All three are barriers that pass through process 0, at two messages for each other process.
  // exchange() sends equal texts of consecutive processes once.
  // Whatever `timeout_s` is, they end when a process is lost or its heartbeats stop.
  std::vector<std::string> exchange(const std::string& own, double timeout_s) override;
  std::vector<std::string> gather(const std::string& own, double timeout_s) override;
  std::string broadcast(const std::string& text, double timeout_s) override;
  void broadcast_tensor(const at::Tensor& tensor, int root) override;
  void tell(int process, const std::string& text) override;
  void listen(Listener listener) override;
  std::vector<RankWait> waits() const override;
  ActivityMonitor* activity() const override;

  // Groups made afterwards reduce by this. In all processes, before the first of them.
  void reduce_by(ChooseCollective choose, std::shared_ptr<const Codec> codec = nullptr,
                 Sums sums = Sums::kRankOrder);
  // Leaves the world: well, when all ranks are done (waits up to `timeout_s` for the others to say
  // so, too), or at once after a failure, of which the others are told. A failure or
  // timeout during the wait is not thrown: first_cause() has it.
  void close(double timeout_s);

 private:
  struct State;
  class Member;
  class ReducingGroup;
  std::shared_ptr<State> state_;  // shared with communicators' groups
  // For broadcast_tensor(): the first rank of every process.
  std::unique_ptr<Communicator> first_rank_;
  std::unique_ptr<Group> first_ranks_;
};

}  // namespace millrace
