// Where one process stands in a world of processes, and which ranks it hosts. Found by `cli` (the
// only folder that reads the environment), used by whoever joins the world. Plain values and pure
// functions.
#pragma once

#include <string>
#include <vector>

namespace millrace {

// What Millrace's launcher tells the processes that it starts under [parallel] max_restarts.
struct LaunchAttempt {
  std::string launch_id;  // the same in every attempt; empty: no such launcher
  int restarts = 0;       // before this attempt
  std::string cause;      // of the last restart, in one line
  int workers = 0;        // that are left under min_workers; 0: as configured
};

struct WorldPlace {
  int process = 0;
  int num_processes = 1;
  int local_process = 0;  // among the processes of this host
  std::string engine;     // "gloo", "nccl", "mpi"; empty: one process, ranks are its threads
  // Where process 0's store listens; empty with an engine that needs none (mpi). Port 0: any that
  // is free, which process 0 publishes on the JobBoard.
  std::string store_host;
  int store_port = 0;
  // Somebody serves the store already (torchrun's agent does): process 0 joins it as all others do.
  bool store_served = false;
  std::string job_id;      // two jobs never talk to each other: compared at join
  std::string started_by;  // "millrace", "python", "torchrun", "mpirun", "slurm"; "": by hand
  int board_fd = -1;       // the launcher's JobBoard, see launch/job_board.h; -1: there is none
  LaunchAttempt attempt{};
  // A process must know it to join. Never print, store or send it. Only one host can do without.
  std::string secret{};
  double join_timeout_s = 0;  // for all processes to start; parallel.timeout_s if that is longer
  int listener_fd = -1;  // in process 0: a borrowed non-blocking socket that listens at store_port
  // With "gloo": use NCCL too if every process turns out to have a GPU of its own.
  bool prefers_nccl = false;
  bool encrypt = true;  // parallel.encrypt; process 0's value holds for all
};

// Which ranks a process hosts: blocks as even as possible, in order, the larger ones first (10
// ranks, 4 processes: 3 3 2 2). Throw Error(kInvalidArgument) where there are more processes than
// ranks; a process or rank out of range is a bug of ours.
std::vector<int> ranks_of_process(int num_ranks, int num_processes, int process);
int process_of_rank(int rank, int num_ranks, int num_processes);

}  // namespace millrace
