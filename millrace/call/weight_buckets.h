// The trained weights that a call's processes exchange, in the groups that travel as one message.
// Every process derives the same buckets. Pure functions.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/model/model.h"

namespace millrace {

// A weight that other processes read than the one that owns it. A process is named by its first
// rank.
struct SharedWeight {
  std::string name;
  int owner = 0;
  std::vector<int> readers{};  // ascending; the owner may be among them
  int first_layer = 0;         // of the model, that reads it
  bool has_gradient = false;
};

struct WeightBucket {
  struct Member {
    std::string name;
    std::vector<int64_t> sizes;
    int64_t elements = 0;
  };

  int owner = 0;
  std::vector<int> readers{};  // without the owner
  bool is_relayed = false;     // see core/weight_relay.h
  bool has_gradient = false;
  at::ScalarType dtype = at::kFloat;
  int first_layer = 0;
  int64_t elements = 0;
  std::vector<Member> members{};
};

// Returns the buckets by their first layers. Throws Error(kInvalidArgument) for a name that the
// converted model lacks.
std::vector<WeightBucket> make_weight_buckets(std::vector<SharedWeight> weights,
                                              const Model& model);

}  // namespace millrace
