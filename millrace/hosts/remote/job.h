// Job: one process's part in a script's job. Process 0 is the script, and the others are workers.
//
// - Commands and replies are the world's notes, so they take the control connections, whose ends
//   have proved the secret. Only the tensors between stages take the backend.
// - Every process has kRanksPerProcess ranks, because the world is joined before anybody knows the
//   others' devices. Its first ranks have a GPU each, or all share the CPU. A plan may leave any
//   idle.
// - Workers may be lost, and others may join later. A *member* is the number with which a process
//   has joined, and a *generation* the world between two regroupings.
//
// For one thread at a time.
#pragma once

#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/control/control_plane.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/core/timeout.h"
#include "millrace/hosts/remote/commands.h"
#include "millrace/hosts/remote/hardware.h"
#include "millrace/hosts/remote/weight_prefetch.h"
#include "millrace/runtime/call/accumulator.h"
#include "millrace/runtime/call/runner.h"
#include "millrace/runtime/train/membership.h"

namespace millrace::remote {

inline constexpr int kRanksPerProcess = 16;

class Job {
 public:
  // Joins the others, and measures the devices and links with them. Throws what Membership::join()
  // throws, and Error(kUnsupported) for a device that this host lacks. remote/hardware.h explains
  // the names of `devices`. It also explains the `measurement`, which only the script chooses.
  // A worker that `is_newcomer` joins a running job, whose script calls admit().
  Job(const WorldPlace& place, const std::vector<std::string>& devices, Timeout timeout,
      Measurement measurement = Measurement::kAll, bool is_newcomer = false);
  ~Job();
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  // Has the devices of the processes that have joined last (remote/hardware.h), and the "members"
  // of that time.
  const Value& hardware() const { return hardware_; }
  // Returns each process's speed, where hardware() has guessed them. Collective.
  std::vector<ProcessSpeed> settle_speeds();
  at::Device device(int index) const;
  int threads() const { return threads_; }  // this process's share of its host's cores
  int processes_on_host() const { return processes_on_host_; }  // this one included
  int64_t generation() const { return generation_.number; }
  const std::vector<int>& members() const { return generation_.members; }  // by process
  // In the script: see ControlPlane::set_patience().
  void set_patience(int member, double seconds);

  // Processes have their numbers in the present generation.
  void send(int process, const std::string& message) { world().tell(process, message); }
  // The next message from there, or nothing after `wait_s`. Throws if the world has failed.
  std::optional<std::string> receive(int process, double wait_s);
  // Throws Error(kPeerLost) or kTimeout if the world has failed.
  void check() const;
  void abort(const Error& cause) { world().abort(cause); }

  // The frames that have reached this process in the last so many seconds.
  std::vector<FrameArrival> arrivals(double seconds) const;

  // Send and receive bytes between the first ranks of two processes. `transfer` names them.
  int first_rank() const { return world().local_ranks().front(); }
  std::unique_ptr<Communicator> communicator() const { return world().communicator(first_rank()); }
  void give(const at::Tensor& bytes, int64_t rank, int64_t transfer);
  at::Tensor get(int64_t size, int64_t rank, int64_t transfer);

  // In the script: see remote/weight_prefetch.h. A regrouping or the next prefetch stops it too.
  void start_prefetch(std::vector<PrefetchOrder> orders);
  bool is_prefetching() const { return prefetch_ && !prefetch_->is_done(); }
  std::vector<std::string> stop_prefetch();

  std::shared_ptr<CallProgram> load(const LoadProgram& command);
  CallRunner& runner();
  Accumulator& accumulator();

  // As Membership::regroup(), and measures the newcomers. Returns the cause. Programs and calls of
  // the earlier world must not run again.
  std::string regroup();
  // In the script: meets the newcomers of `meeting`. Unless that throws, regroup() must follow.
  void admit(const WorldPlace& meeting) { membership_.meet_newcomers(meeting); }
  // Waits until all others have called it too, unless the world has failed. Whatever needs the
  // other processes afterwards throws Error(kPeerLost).
  void leave();

 private:
  void check_joined() const;
  World& world() const;
  void enter_world();
  void exit_world();
  void measure_newcomers();
  void dismiss_newcomers();

  const DeviceChoice choice_;
  std::vector<at::Device> devices_;
  const Timeout timeout_;
  Measurement measurement_;
  std::optional<double> unattended_speed_;
  std::mutex mutex_;
  std::condition_variable arrived_;
  std::map<int, std::deque<std::string>> inbox_;  // by process; guarded by mutex_
  Membership membership_;
  std::optional<InprocWorld> alone_;  // if there is no other process
  World* world_ = nullptr;
  CoreTurns turns_;
  std::optional<CallRunner> runner_;
  std::optional<Accumulator> accumulator_;
  std::optional<PrefetchSender> prefetch_;
  int32_t num_prefetches_ = 0;
  Value hardware_;
  int threads_ = 1;
  int processes_on_host_ = 1;
  WorldGeneration generation_;
  int first_newcomer_ = 0;  // in the script: the first member that has not been measured
};

}  // namespace millrace::remote
