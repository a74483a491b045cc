// Divides the trained weights that a script's processes exchange into buckets, each of which
// travels as one message, and chooses their routes. Every process and the simulator derive the same
// buckets. Pure functions.
//
// A bucket's *hub* sends its weights to the readers, and sums their gradients. Usually that is the
// owner. An owner of large tensors would have the busiest link, so it passes some buckets through
// other readers. Then no link carries much more than in a ring all-reduce.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace millrace {

// A weight that other processes read than the one that owns it. A process is named by its first
// rank.
struct SharedWeight {
  std::string name;
  int owner = 0;
  std::vector<int> readers{};  // ascending; the owner may be among them
  int first_layer = 0;         // of the model, that reads it
  bool has_gradient = false;
  int64_t elements = 0;
  int64_t element_bytes = 1;
  int dtype = 0;  // only weights of one dtype share a bucket
};

struct WeightBucket {
  // Consecutive elements of a weight.
  struct Slice {
    std::string name;
    int64_t begin = 0;
    int64_t elements = 0;
  };

  int owner = 0;
  int hub = 0;                 // the owner or a reader
  std::vector<int> readers{};  // without the owner
  bool has_gradient = false;
  int dtype = 0;
  int first_layer = 0;
  int64_t elements = 0;
  int64_t bytes = 0;
  std::vector<Slice> slices{};
};

// Returns the size of a bucket for a link of this bandwidth. A small bucket overlaps better with
// the passes, and a large one costs less processor time.
int64_t bucket_bytes_for(double bytes_per_s);

// Returns the buckets by their first layers. Each is complete at `bucket_bytes`, or at the size for
// a fast link if that is 0. They are larger if there would be many more than `most_buckets`.
std::vector<WeightBucket> make_weight_buckets(std::vector<SharedWeight> weights,
                                              int64_t bucket_bytes, int64_t most_buckets = 2048);

}  // namespace millrace
