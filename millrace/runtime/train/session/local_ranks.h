// LocalRanks: the ranks of a session that are in this process, each with its thread, device stream,
// communicator and Worker. Used from the session's thread; within run(), a rank may use its own.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/core/schedule.h"
#include "millrace/model/device.h"
#include "millrace/runtime/stage/team.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/emulation.h"
#include "millrace/runtime/train/session/setup.h"
#include "millrace/runtime/worker/worker.h"

namespace millrace {

// By rank and stage: the weights that a stage's replicas agree on, where their own differ.
using ConsensusWeights = std::map<std::pair<int, int>, at::Tensor>;

class LocalRanks {
 public:
  // Checks the setup. Collective.
  explicit LocalRanks(const SessionSetup& setup);
  ~LocalRanks();
  // Makes the workers. Collective.
  void start(const DataMode& mode);

  const SessionSetup& setup() const { return setup_; }
  const Plan& plan() const { return setup_.plan; }
  const Model& model() const { return *setup_.model; }
  const Schedule& schedule() const { return schedule_; }
  const std::vector<StageLink>& links() const { return links_; }
  World& world() const { return *world_; }
  Coordination& coordination() { return coordination_; }
  const Emulation* emulation() const { return emulation_.get(); }  // null: real devices
  bool recovers() const { return recovers_; }                      // see Session::recovers()

  // Of all processes:
  int num_replicas(int stage) const;
  int rank_of(int stage, int replica, int part = 0) const;
  bool is_here(int rank) const;

  // Of this process:
  const std::vector<int>& used() const { return used_; }  // those that hold a stage
  Worker& worker(int rank) const;
  // These first wait_for_devices().
  HeldStage& held(int stage, int replica = 0, int part = 0) const;
  std::vector<HeldStage*> held_stages() const;

  // Calls `work` on the thread and stream of each used rank, and waits. If one throws, this aborts
  // the world and throws the first cause.
  void run(const std::function<void(int rank)>& work);
  // The same for each stage of each rank.
  void run_stages(const std::function<void(int rank, HeldStage& held)>& work);
  // Like run(), but the devices may still be busy on return, so a single step needs no second wait.
  void queue(const std::function<void(int rank)>& work);
  // Waits for what queue() has left, and completes the recorders. Does nothing while ranks work.
  void wait_for_devices() const;
  // Calls `work` on this thread, with a rank's stream.
  void on_stream(int rank, const std::function<void()>& work);

  // See HeldStage::settled() and HeldStage::average_buffers(). Collective.
  ConsensusWeights settle();
  void average_buffers();

 private:
  void run_on_threads(const std::function<void(int rank)>& work);

  SessionSetup setup_;
  Schedule schedule_;  // made once: a schedule's file may change while a run lasts
  std::vector<StageLink> links_;
  std::unique_ptr<Emulation> emulation_;  // null: real devices
  std::unique_ptr<World> own_world_;      // null: the setup's
  World* world_;
  Coordination coordination_;
  std::vector<int> used_;
  std::vector<std::unique_ptr<Communicator>> communicators_;  // by rank; null when idle
  std::vector<DeviceStream> streams_;  // by rank; all of its work on the device runs there
  std::vector<std::unique_ptr<Worker>> workers_;
  Team team_;
  mutable std::mutex queued_mutex_;
  mutable bool has_queued_work_ = false;
  bool recovers_ = false;
  bool pools_tensors_ = true;
};

}  // namespace millrace
