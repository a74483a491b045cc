// Reductions over ranks of several processes: which collective program sums them, and how long that
// lasts. The simulator predicts by it, and the world of a run chooses by it, so both speak of the
// same programs. Thread-safe: answers are remembered by size.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <tuple>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/cluster.h"
#include "millrace/planning/collective/codec.h"
#include "millrace/planning/collective/cost.h"

namespace millrace {

// Measured seconds of a collective at two sizes; others lie on the line through them.
struct CollectiveFit {
  std::string name;
  int num_members = 0;
  int64_t small_bytes = 0;
  double small_s = 0;
  int64_t large_bytes = 0;
  double large_s = 0;

  double seconds(double bytes) const;
};
Value to_value(const std::vector<CollectiveFit>& fits);
std::vector<CollectiveFit> collective_fits_from(const Document& document);

// "ring" for a sum of less than kLeastNativeBytes, and "native" for the others. Gloo's all-reduce
// is a ring too, but of at least twice as many messages, each of which waits for its receiver's
// request. Only large tensors hide that; see `millrace bench collectives`.
inline constexpr const char* kRingOrNative = "ring-or-native";
inline constexpr int64_t kLeastNativeBytes = 4 << 20;

class Reductions {
 public:
  // `collective`: a name of collectives(), kRingOrNative, or "auto", the fastest for each size.
  // `codec`: of float32 on the wire; null: none. Throws Error(kInvalidArgument) for another name,
  // and for a codec with "native", which encodes nothing.
  // `fits`: what was measured between the processes; where it knows a collective over so many
  // members, it counts, less what a codec spares; else programs are timed on the cluster.
  Reductions(Cluster cluster, int num_ranks, int num_processes, std::string collective,
             std::shared_ptr<const Codec> codec = nullptr, std::vector<CollectiveFit> fits = {});
  const std::shared_ptr<const Codec>& codec() const { return codec_; }

  // Of the sum over `leaders` (one rank a process). For "native", which is no program, only a name.
  TimedCollective choose(const std::vector<int>& leaders, int64_t elements,
                         int64_t element_bytes) const;

  // From when the last of `ranks` asks: their sums inside each process, the program between
  // processes, and handing its result to the others of each process. "native" counts as a ring.
  double seconds(const std::vector<int>& ranks, double bytes) const;

 private:
  using Size = std::tuple<std::vector<int>, int64_t, int64_t>;  // the arguments of choose()

  // These two need the lock.
  double piece_s(const TimedCollective& collective, const std::vector<int>& leaders,
                 int64_t elements, int64_t element_bytes, const WireBytes& bytes) const;
  TimedCollective time_one(const std::vector<int>& leaders, int64_t elements,
                           int64_t element_bytes) const;
  std::optional<TimedCollective> fastest_fit(const std::string& collective, int num_members,
                                             const std::vector<double>& pieces) const;

  const Cluster cluster_;
  const int num_ranks_;
  const int num_processes_;
  const std::string collective_;
  const std::shared_ptr<const Codec> codec_;
  const std::vector<CollectiveFit> fits_;
  mutable std::mutex mutex_;
  mutable std::map<Size, TimedCollective> known_;
  // Of single pieces: a program for 1,024 members has millions of operations.
  mutable std::map<Size, TimedCollective> fastest_;
  mutable std::map<std::tuple<std::string, std::vector<int>, Size>, double> piece_s_;
};

}  // namespace millrace
