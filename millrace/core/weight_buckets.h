// Divides the trained weights that a script's processes exchange into buckets, each of which
// travels as one message, and chooses their routes. Every process and the simulator derive the same
// buckets. Pure functions.
//
// A route is a tree. Weights go from its root, the owner, to the readers, and gradients are summed
// on the way back. Many buckets go around a ring. Few go from the owner to each reader, or through
// one reader per bucket, its *hub*, if the owner's link would be the busiest. So no link carries
// much more than all weights once.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

namespace millrace {

// A weight, or a slice of one, that other processes read than the one that owns it. A process is
// named by its first rank.
struct SharedWeight {
  std::string name;
  int owner = 0;
  std::vector<int> readers{};  // ascending; the owner may be among them
  int first_layer = 0;         // of the model, that reads it
  bool has_gradient = false;
  int64_t begin = 0;  // of a slice
  int64_t elements = 0;
  int64_t element_bytes = 1;
  int dtype = 0;  // only weights of one dtype share a bucket
};

// The hops from an owner to each other reader. A process is reached before it sends.
struct BucketRoute {
  struct Hop {
    int from = 0;
    int to = 0;
  };

  std::vector<Hop> hops{};

  // Nothing for the owner, and for a process that does not read the bucket.
  std::optional<int> sender_to(int process) const;
  std::vector<int> receivers_from(int process) const;
  bool is_relay(int process) const {
    return sender_to(process) && !receivers_from(process).empty();
  }
};

struct WeightBucket {
  // Consecutive elements of a weight.
  struct Slice {
    std::string name;
    int64_t begin = 0;
    int64_t elements = 0;
  };

  int owner = 0;
  BucketRoute weights{};
  BucketRoute gradients{};  // which take the hops backwards
  bool is_in_ring = false;
  bool has_gradient = false;
  int dtype = 0;
  int first_layer = 0;
  int64_t elements = 0;
  int64_t bytes = 0;
  std::vector<Slice> slices{};
};

// Returns the place of the bucket with this index in the order in which a process sends weights, or
// gradients backwards. In a ring it is one round after that of the process's sender, and in a round
// every owner has a turn. The bucket has then arrived, so a hop's latency holds up no other.
std::size_t turn_of_bucket(const WeightBucket& bucket, std::size_t index, const BucketRoute& route,
                           int process);

// Returns the size of a bucket for a link of this bandwidth. A small bucket overlaps better with
// the passes, and a large one costs less processor time.
int64_t bucket_bytes_for(double bytes_per_s);

// Returns the buckets by their first layers. Each is complete at `bucket_bytes`, or at the size for
// a fast link if that is 0. They are larger if there would be many more than `most_buckets`.
// A ring sends partial sums, so it is allowed only if sending does not round them.
std::vector<WeightBucket> make_weight_buckets(std::vector<SharedWeight> weights,
                                              int64_t bucket_bytes, bool allows_rings,
                                              int64_t most_buckets = 2048);

}  // namespace millrace
