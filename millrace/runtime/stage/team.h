// Team: the ranks of this process as threads. A rank that throws aborts the others; all are
// awaited; the first cause is what the caller sees.
#pragma once

#include <functional>
#include <map>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/exchange/background.h"

namespace millrace {

// A rank keeps its thread between runs. The C library gives each thread a heap, so a new thread may
// have to fault in all of a step's activations again.
class Team {
 public:
  // For all later runs. The default is one intra-op thread, and a rank without CPUs is not pinned.
  void set_threads(int threads, std::map<int, std::vector<int>> cpus_of_ranks);

  // Runs `work(rank)` for each of `ranks` on that rank's thread, and waits for them. On the first
  // exception `abort` is told its cause, so that no other rank waits for ever; at the end that
  // first cause is thrown, with its rank. One call at a time.
  void run(const std::vector<int>& ranks, const std::function<void(const Error&)>& abort,
           const std::function<void(int)>& work);

 private:
  int intra_op_threads_ = 1;
  std::map<int, std::vector<int>> cpus_;  // by rank
  std::map<int, Background> threads_;     // by rank
};

// Team::run() on the caller's intra-op threads. It needs has_team_of(ranks.size()).
void run_ranks_on_own_team(const std::vector<int>& ranks,
                           const std::function<void(const Error&)>& abort,
                           const std::function<void(int)>& work);

// Team::run() on threads that end with it.
void run_ranks(const std::vector<int>& ranks, const std::function<void(const Error&)>& abort,
               const std::function<void(int)>& work);

}  // namespace millrace
