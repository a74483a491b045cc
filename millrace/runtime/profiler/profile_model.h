// Profiler: Model -> Profile. Measures every layer's forward, both backward halves and update on
// this machine.
//
// All ranks that will share the machine are busy while it measures, since cores share memory
// bandwidth and caches; the numbers are those of rank 0's thread, stretched to the slowest rank's.
//
// - Holds one group of layers at a time (model/layer_groups.h).
// - The profiler runs every group forward once, which gives the next group real inputs and records
//   each layer's operators. Only a group with a new computation is timed. Of a run of equal layers
//   with large frozen weights, only the first two run at all.
#pragma once

#include <cstdint>
#include <functional>
#include <limits>
#include <string>
#include <vector>

#include "millrace/core/profile.h"
#include "millrace/core/run_config.h"
#include "millrace/data/dataset.h"
#include "millrace/model/model.h"

namespace millrace {

struct ProfileRequest {
  const Model* model = nullptr;
  const Dataset* dataset = nullptr;  // real samples
  int64_t samples = 1;               // a microbatch on one replica
  int busy_ranks = 1;    // threads that run the same work meanwhile, the measured one included
  int other_ranks = 0;   // of other processes, on the same cores
  TrainConfig train;     // its optimizer, for update_s, and its device
  int place = 0;         // World::device_place() of the first of these ranks
  double seconds = 1.5;  // shared among the groups that are timed; each has at least 7 repeats
  double patience = 3;   // so many times `seconds` at most, where passes differ much
  // Once warming up or measuring has taken this long, its fewest repeats no longer apply.
  double limit_s = std::numeric_limits<double>::infinity();
  bool timed = true;    // false: one pass, which counts bytes; all seconds are 0
  bool peak = true;     // whether the peak of products is measured too, where times are
  std::string machine;  // recorded in the profile
  std::function<void(double fraction)> progress;  // may be empty; called from one thread at a time
  // Of weights, gradients, optimizer state and outputs that a rank holds at once; see group_layers.
  // More than a core's caches, so that repeated passes find the weights as cold as a run does.
  int64_t group_bytes = 64 << 20;
  int threads = 1;  // intra-op threads of each busy rank
  // If set, it makes the microbatch, and the dataset is not read.
  std::function<Batch(int64_t samples)> make_batch{};
  std::vector<int64_t> indices{};  // of the `samples` samples; empty: the dataset's first ones
  // Whether one CPU thread is timed by its processor time, which a CPU quota does not distort.
  bool takes_processor_time = false;
  // If not 0, passes with so few samples alternate with the others, which gives each layer its
  // fixed_share even while the machine's speed varies. It needs a single busy rank.
  int64_t fewer_samples = 0;
};

// Holds one group of consecutive layers at a time. A layer takes the figures of an identical one in
// an earlier group: one of the same kind and shapes that calls the same operators with the same
// arguments. A user's own layers are never identical.
//
// Times are those of the middle half of repeated passes through a group, so that a layer meets the
// caches as its neighbours leave them, and the machine's usual load counts, but no single stall.
// The last layer's forward includes the loss; fetching samples is left out. The peak of matrix
// products is measured afterwards, in a fifth of the time. Times are those of a rank with a core of
// its own: where ranks outnumber cores, processor time is taken, since the clock would tell how
// lucky a pass was (see sim/shared_cores.h).
Profile profile_model(const ProfileRequest& request);

}  // namespace millrace
