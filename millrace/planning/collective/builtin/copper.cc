// Copper: each half of the members reduces along a binary tree, the two roots exchange their sums,
// and each broadcasts to its half. The link between the halves carries N elements in both
// directions at once, where `tree` uses one direction after the other. With codec fp16 it is the
// paper's copper16.
//
// Source: Theano-MPI: a Theano-based Distributed Training Framework, arXiv:1605.08325, the exchange
// strategy `copper` of the authors' code, which lists the pairs for 2, 4, 8 and 16 ranks. Other
// sizes are our reconstruction. Their roots swap whole buffers and both add. Ours each add half of
// the elements and swap the results: the same bytes and sums for one more latency, and a lossy
// codec leaves all members with equal bits.
#include <array>

#include "millrace/planning/collective/internal/builder.h"
#include "millrace/planning/collective/internal/builtins.h"

namespace millrace::builtin_collectives {
namespace {

// Members [begin, end) in tree order, root first. Taking the pairs from last to first gives the
// authors' pattern: 1 to 0 and 3 to 2, then 0 to 2, then 2 to 6.
std::vector<int> copper_tree(int begin, int end) {
  std::vector<int> members;
  for (int first = begin + (end - begin - 1) / 2 * 2; first >= begin; first -= 2) {
    members.push_back(first);
    if (first + 1 < end) {
      members.push_back(first + 1);
    }
  }
  return members;
}

// Root i completes chunks[i], and then both have both.
void exchange_between_roots(internal::Builder& builder, const std::array<int, 2>& roots,
                            const std::vector<Place>& chunks) {
  for (std::size_t i = 0; i < 2; ++i) {
    const Place arrived = builder.send_to_scratch(roots[1 - i], roots[i], chunks[i]);
    builder.sum(roots[i], chunks[i], {chunks[i], arrived});
  }
  builder.end_step();
  for (std::size_t i = 0; i < 2; ++i) {
    builder.send_final(roots[i], roots[1 - i], chunks[i], {chunks[i]});
  }
  builder.end_step();
}

CollectiveProgram make_copper(const CollectiveConfig& config) {
  internal::Builder builder("copper", config);
  if (config.num_members == 1) {
    return builder.finish();
  }
  const int middle = (config.num_members + 1) / 2;
  const std::vector<int> lower = copper_tree(0, middle);
  const std::vector<int> upper = copper_tree(middle, config.num_members);
  const Place whole = internal::all_data(config);
  const int rounds = internal::tree_rounds(lower.size());
  for (int t = 0; t < rounds; ++t) {
    internal::tree_reduce_round(builder, lower, whole, t);
    internal::tree_reduce_round(builder, upper, whole, t);
    builder.end_step();
  }
  const std::vector<Place> chunks = internal::chunks_of(whole, 2);
  exchange_between_roots(builder, {lower.front(), upper.front()}, chunks);
  const std::vector<Place> blocks = internal::without_empty(chunks);
  for (int t = 0; t < rounds; ++t) {
    internal::tree_broadcast_round(builder, lower, whole, blocks, t);
    internal::tree_broadcast_round(builder, upper, whole, blocks, t);
    builder.end_step();
  }
  return builder.finish();
}

}  // namespace

const CollectiveBuiltin copper = {.make = make_copper, .auto_candidate = false};

}  // namespace millrace::builtin_collectives
