// Membership: this process's part in a run of several processes: the world it joined, and the
// launcher's board where it says what it is at and why it failed. Used by `train` from the main
// thread.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/joined/joined.h"
#include "millrace/comm/launch/job_board.h"
#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"
#include "millrace/core/timeout.h"
#include "millrace/core/world_place.h"
#include "millrace/planning/sim/reductions.h"

namespace millrace {

class ControlPlane;
struct RendezvousOptions;

// Who goes on after a failure. The same in all survivors.
struct Regrouping {
  std::vector<int> survivors;  // by new process number: the number in the world that failed, or -1
  int workers = 0;             // ranks of the new world
  // One line: who was lost, by the number that it started with, and whether it ended, froze or was
  // unreachable.
  std::string cause;
  std::vector<int> lost;  // since the start, by the numbers that they started with
};

class Membership {
 public:
  // `place` as find_world() found it. Opens the launcher's board, if there is one.
  explicit Membership(const WorldPlace& place);
  ~Membership();

  // Joins the world, when it has several processes. Throws what meet_processes() and join_world()
  // throw, and kInvalidArgument when the processes were not given equal configurations (`config`,
  // as text). All pass the same `timeout`, usually
  // ParallelConfig::timeout(). A second call only compares the configurations.
  void join(int num_ranks, Timeout timeout, const std::string& config);
  // The same, with the workers, the link's delay and the encryption of `keys`.
  void join(const ParallelConfig& keys, Timeout timeout, const std::string& config);

  // Waits until every process is in this call or in join(), and returns their statuses, which are
  // empty for the latter. It joins no world, and a failure affects no other process. `on_wait` is
  // as in RendezvousOptions. Not for MPI.
  std::vector<std::string> exchange_status(const std::string& status, double timeout_s,
                                           const std::function<void()>& on_wait);

  // After a step or an exchange failed with kPeerLost or kTimeout, in every process that is left,
  // once nothing uses the world any more. Destroys that world. The survivors keep their order and
  // join a new one, which world() returns afterwards. It returns in all of them or in none; a loss
  // meanwhile becomes part of the result. Throws `failure` if process 0 is lost or the backend is
  // not Gloo, and kPeerLost if the others have gone on without this process.
  Regrouping regroup(const Error& failure);

  // Lets the world grow, in all processes alike. Every process has `ranks_each` ranks. If the
  // survivors of a failure cannot connect, process 0 then goes on alone.
  void allow_newcomers(int ranks_each, Timeout timeout);
  // Meets the processes of `meeting`, in which this is process 0, or calls it from the other side.
  // regroup() must follow, and joins them with the present ones. A failure changes nothing.
  void meet_newcomers(WorldPlace meeting);
  void meet_as_newcomer();
  ControlPlane* control() const { return control_.get(); }  // null until processes have met

  // At which address this process sends and receives tensors, as a note for the user. Empty if it
  // is alone, or if MPI chooses the network.
  std::string network_note() const;

  World* world() { return world_.get(); }  // null: this process is alone
  JoinedWorld* joined() { return world_.get(); }
  bool leads() const { return place_.process == 0; }

  void at(JobPhase phase);
  void at_step(int64_t step);
  // The stages of this process's ranks, for the launcher's words; and by which collectives it
  // reduces.
  void planned(const Plan& plan, const std::shared_ptr<const Reductions>& reductions);

  // All is done: waits for the others to say so, too, for as long as they live. Throws kTimeout
  // if one of them stopped answering.
  void leave();
  // The same, and world() is null afterwards.
  void continue_alone();
  // Ends the others' waits, where a signal that all of them got ends the run before training.
  void interrupt(const Error& error);
  // Tells the others and the launcher. True when the launcher prints the error, so that this
  // process need not.
  bool fail(const Error& error);

 private:
  void print_row();  // for a launcher on another host
  void show_ranks(const std::vector<int>& ranks);
  // Completes `options`, and returns the place at which the processes meet.
  WorldPlace prepare_rendezvous(RendezvousOptions& options);
  void connect(int num_ranks, Timeout timeout);
  void enter_world(int num_ranks);  // that of control_'s current generation
  void abandon_world(const Error& error);

  WorldPlace place_;
  const bool prints_rows_;
  double printed_s_ = 0;
  std::optional<JobBoard> board_;
  Timeout timeout_ = kDefaultTimeoutS;
  double link_delay_s_ = 0;
  int ranks_each_ = 0;  // if the world may grow
  bool is_newcomer_ = false;
  std::shared_ptr<ControlPlane> control_;  // outlives a world; null under MPI
  std::unique_ptr<JoinedWorld> world_;
};

}  // namespace millrace
