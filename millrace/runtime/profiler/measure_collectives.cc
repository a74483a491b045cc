#include "millrace/runtime/profiler/measure_collectives.h"

#include <ATen/ops/zeros.h>

#include <algorithm>
#include <memory>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/median.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/planning/collective/program.h"

namespace millrace {
namespace {

constexpr double kPatienceS = 600;
constexpr int64_t kSmallBytes = 4096;
constexpr int64_t kRowsBeyondCaches = 3;
constexpr int64_t kLeastLargeBytes = 256 << 10;
// A message of the larger size takes about so long, or is a whole piece: a line that is drawn on
// beyond its points multiplies their errors.
constexpr double kLargeS = 0.1;

// Seconds of one of several in a row, as a rank sees them that reduces again and again; the median
// of such rows, since one stall among them would count for all.
double small_seconds(Group& group, int64_t bytes) {
  constexpr int kRows = 7;
  constexpr int kRounds = 5;
  at::Tensor values = at::zeros({bytes / 4});
  group.all_reduce_sum(values);  // programs and buffers are made
  group.barrier();
  std::vector<double> seconds;
  for (int row = 0; row < kRows; ++row) {
    const double start_s = monotonic_s();
    for (int i = 0; i < kRounds; ++i) {
      group.all_reduce_sum(values);
    }
    seconds.push_back((monotonic_s() - start_s) / kRounds);
  }
  return median(std::move(seconds));
}

// By the member that takes longest: what another sent last may still be on the way when that one is
// done. Equal on all members.
double slowest_seconds(Group& group, at::Tensor values) {
  const double start_s = monotonic_s();
  group.all_reduce_sum(values);
  const double took_s = monotonic_s() - start_s;
  at::Tensor all = at::zeros({std::ssize(group.ranks())}, at::kDouble);
  all.data_ptr<double>()[group.member()] = took_s;
  group.all_reduce_sum(all);  // and the next begins on all at once
  return all.max().item<double>();
}

// Each time of another row, which no cache holds, like the gradients of a whole model. The median,
// since another program may have the core for a while, of many where they are quick: `auto` takes
// the least of all collectives, and of few measurements that would be the luckiest.
double large_seconds(Group& group, const at::Tensor& rows) {
  constexpr int kLeast = 3;
  constexpr int kMost = 7;
  constexpr double kSeconds = 0.2;
  slowest_seconds(group, rows[0]);  // programs and buffers are made
  std::vector<double> seconds;
  double spent_s = 0;
  for (int i = 1; i <= kLeast || (i <= kMost && spent_s < kSeconds); ++i) {
    seconds.push_back(slowest_seconds(group, rows[i % rows.size(0)]));
    spent_s += seconds.back();
  }
  return median(std::move(seconds));
}

// In a large world, "auto" leaves out the collectives that connect a process to all the others.
bool scales(const JoinedWorld& world, const std::string& name) {
  constexpr int kMostFullyConnected = 8;
  const bool connects_all =
      name == "asa" || name == "server" || (name == "native" && world.engine() != "mpi");
  return !connects_all || world.num_processes() <= kMostFullyConnected;
}

std::vector<std::string> offered(const JoinedWorld& world, const std::string& collective) {
  std::vector<std::string> names;
  for (const CollectiveEntry& entry : collectives()) {
    CollectiveConfig config;
    config.num_members = world.num_processes();
    config.elements = kPieceBytes / 4;
    const bool runs =
        entry.builtin == nullptr ? world.offers_native() : refusal(entry, config).empty();
    const bool candidate = entry.is_auto_candidate() && scales(world, entry.name);
    const bool named = collective == kRingOrNative ? entry.name == "ring" || entry.name == "native"
                                                   : collective == entry.name;
    if (runs && (collective == "auto" ? candidate : named)) {
      names.push_back(entry.name);
    }
  }
  return names;
}

}  // namespace

std::vector<CollectiveFit> measure_collectives(JoinedWorld& world, const std::string& collective,
                                               double bandwidth_bytes_per_s) {
  std::vector<int> leaders;
  for (int rank = 0; rank < world.num_ranks(); ++rank) {
    if (rank == 0 || world.process_of(rank) != world.process_of(rank - 1)) {
      leaders.push_back(rank);
    }
  }
  const auto large = static_cast<int64_t>(std::clamp(bandwidth_bytes_per_s * kLargeS,
                                                     static_cast<double>(kLeastLargeBytes),
                                                     static_cast<double>(kPieceBytes)));
  const std::unique_ptr<Communicator> comm = world.communicator(world.local_ranks().front());
  const at::Tensor values = at::zeros({kRowsBeyondCaches, large / 4});
  std::vector<CollectiveFit> fits;
  for (const std::string& name : offered(world, collective)) {
    world.reduce_by([name](const auto&, int64_t, int64_t) {
      return ChosenCollective{.name = name, .grid = {}};
    });
    const std::unique_ptr<Group> group = comm->group(leaders);
    CollectiveFit fit;
    fit.name = name;
    fit.num_members = world.num_processes();
    fit.small_bytes = kSmallBytes;
    fit.large_bytes = large / 4 * 4;
    fit.small_s = small_seconds(*group, fit.small_bytes);
    fit.large_s = std::max(fit.small_s, large_seconds(*group, values));
    fits.push_back(fit);
  }
  world.reduce_by({});
  barrier(world, kPatienceS);
  return fits;
}

}  // namespace millrace
