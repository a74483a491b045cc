#include "millrace/methods/gnn/layout.h"

#include <algorithm>
#include <atomic>
#include <csignal>
#include <cstdlib>
#include <set>
#include <thread>

#include "millrace/methods/gnn/arrays.h"
#include "millrace/methods/gnn/communities.h"
#include "millrace/methods/gnn/internal/forked_call.h"
#include "millrace/methods/gnn/locality.h"
#include "tests/methods/gnn/graph_checks.h"

namespace millrace::gnn {
namespace {

Adjacency random_graph(int64_t nodes, int64_t degree = 4) {
  return generate_communities(
             {.nodes = nodes, .classes = 4, .community_size = 50, .degree = degree})
      .graph->neighbours;
}

// Node 0 is joined to the first `leaves` others, and the rest are isolated.
Adjacency star(int64_t nodes, int64_t leaves) {
  std::vector<int64_t> edges(2 * leaves, 0);
  std::iota(edges.begin(), edges.begin() + leaves, 1);
  return graph_from_arrays({edges, std::vector<float>(nodes), std::vector<int64_t>(nodes)})
      .graph->neighbours;
}

std::vector<Node> at_places(const std::vector<Node>& nodes, std::span<const Node> places) {
  std::vector<Node> picked;
  for (const Node place : places) {
    picked.push_back(nodes.at(place));
  }
  return picked;
}

// From the definition: the nodes of `part` that have a neighbour in another partition, `peer`.
std::vector<Node> boundary(const Rows& rows, const Division& division, int part, int peer) {
  std::vector<Node> nodes;
  const auto in_peer = [&](Node node) { return division.part[node] / division.num_chunks == peer; };
  for (Node node = 0; node < std::ssize(rows); ++node) {
    if (division.part[node] == part && !in_peer(node) && std::ranges::any_of(rows[node], in_peer)) {
      nodes.push_back(node);
    }
  }
  return nodes;
}

void check_block(const Rows& rows, const Block& block) {
  std::set<Node> needed;
  Rows transposed(block.num_sources());
  for (Node target = 0; target < block.num_targets(); ++target) {
    const std::vector<Node>& expected = rows[block.sources[target]];
    EXPECT_EQ(at_places(block.sources, block.neighbours.row(target)), expected);
    needed.insert(block.sources[target]);
    needed.insert(expected.begin(), expected.end());
    for (const Node source : block.neighbours.row(target)) {
      transposed[source].push_back(target);
    }
  }
  EXPECT_EQ(block.sources.size(), needed.size());
  EXPECT_EQ(rows_of(block.transposed), transposed);
  for (std::size_t source = 0; source < block.sources.size(); ++source) {
    EXPECT_EQ(block.degrees.at(source), std::ssize(rows[block.sources[source]]));
  }
}

void check_halo(const Rows& rows, const Division& division, const Partition& partition, int part,
                const PartSizes& sizes) {
  const int own = part / division.num_chunks;
  const int chunk = part % division.num_chunks;
  const std::vector<HaloRows>& halo = partition.chunks[chunk].halo;
  std::size_t next = 0;
  for (int peer = 0; peer < division.num_partitions; ++peer) {
    const std::vector<Node> sent = boundary(rows, division, part, peer);
    const std::vector<Node> received =
        boundary(rows, division, peer * division.num_chunks + chunk, own);
    EXPECT_EQ(sizes.rows_sent.at(peer), std::ssize(sent));
    if (!sent.empty() || !received.empty()) {
      const HaloRows& found = halo.at(next++);
      EXPECT_EQ(found.peer, peer);
      EXPECT_EQ(at_places(partition.nodes, found.sent), sent);
      EXPECT_EQ(at_places(partition.nodes, found.received), received);
    }
  }
  EXPECT_EQ(next, halo.size());
}

void check_layout(const Adjacency& graph, int partitions, int chunks) {
  SCOPED_TRACE(::testing::Message() << partitions << " x " << chunks);
  const Rows rows = rows_of(graph);
  const Division division = divide(graph, partitions, chunks, 1);
  const std::vector<PartSizes> sizes = part_sizes(graph, division);
  for (int index = 0; index < partitions; ++index) {
    const Partition partition = partition_of(graph, division, index);
    std::set<Node> used;
    int64_t first = 0;
    for (int part = index * chunks; part < (index + 1) * chunks; ++part) {
      const Chunk& chunk = partition.chunks.at(part % chunks);
      const Block& block = *chunk.block;
      EXPECT_EQ(chunk.first, first);
      EXPECT_EQ(block.num_targets(), std::ranges::count(division.part, part));
      for (int64_t target = 0; target < block.num_targets(); ++target) {
        EXPECT_EQ(chunk.source_places[target], first++);
        EXPECT_EQ(division.part[block.sources[target]], part);
      }
      EXPECT_EQ(at_places(partition.nodes, chunk.source_places), block.sources);
      EXPECT_TRUE(chunks > 1 || block.sources == partition.nodes);
      EXPECT_EQ(sizes[part].targets, block.num_targets());
      EXPECT_EQ(sizes[part].sources, block.num_sources());
      EXPECT_EQ(sizes[part].edges, std::ssize(block.neighbours.columns));
      check_block(rows, block);
      check_halo(rows, division, partition, part, sizes[part]);
      used.insert(block.sources.begin(), block.sources.end());
    }
    EXPECT_EQ(partition.num_own, first);
    EXPECT_EQ(partition.nodes.size(), used.size());
  }
}

TEST(Layout, BlocksHalosAndSizesFollowTheirDefinitions) {
  for (const Adjacency& graph :
       {random_graph(400), random_graph(13), star(300, 200), star(100, 0)}) {
    for (const auto& [partitions, chunks] : {std::pair(1, 1), {3, 1}, {1, 4}, {3, 4}}) {
      check_layout(graph, partitions, chunks);
    }
  }
}

TEST(Locality, AReorderedPartitionFollowsTheSameDefinitions) {
  for (const Adjacency& graph : {random_graph(400), star(300, 200), star(100, 0)}) {
    const Rows rows = rows_of(graph);
    const Division division = divide(graph, 3, 1, 1);
    const std::vector<PartSizes> sizes = part_sizes(graph, division);
    for (int index = 0; index < 3; ++index) {
      const Partition before = partition_of(graph, division, index);
      const Partition after = reordered_for_locality(before);
      const Chunk& chunk = after.chunks.at(0);
      const auto halo = after.nodes.begin() + after.num_own;
      EXPECT_TRUE(std::is_permutation(after.nodes.begin(), halo, before.nodes.begin()));
      EXPECT_TRUE(std::equal(halo, after.nodes.end(), before.nodes.begin() + before.num_own));
      EXPECT_EQ(at_places(after.nodes, chunk.source_places), chunk.block->sources);
      check_block(rows, *chunk.block);
      check_halo(rows, division, after, index, sizes[index]);
    }
  }
}

// Communities have 50 nodes, and hold 90% of the edges. In a random order, 5% span fewer than 100
// rows.
TEST(Locality, MostNeighboursOfACommunityGraphBecomeClose) {
  const auto close_share = [](const Partition& partition) {
    const Adjacency& edges = partition.chunks.at(0).block->neighbours;
    double count = 0;
    for (Node row = 0; row < edges.num_rows(); ++row) {
      for (const Node other : edges.row(row)) {
        count += std::abs(other - row) < 100 ? 1 : 0;
      }
    }
    return count / static_cast<double>(edges.columns.size());
  };
  const Adjacency graph = random_graph(4000, 10);
  const Partition partition = partition_of(graph, divide(graph, 1, 1, 1), 0);
  EXPECT_LT(close_share(partition), 0.1);
  EXPECT_GT(close_share(reordered_for_locality(partition)), 0.8);
}

TEST(Divide, NoPartIsEmptyAndNothingIsPrinted) {
  ::testing::internal::CaptureStdout();
  for (const Adjacency& graph : {random_graph(256), random_graph(256, 1), random_graph(256, 200),
                                 star(256, 255), star(256, 1)}) {
    for (const int count : {2, 3, 7, 16, 17, 256}) {
      const Division division = divide(graph, count, 1, count);
      EXPECT_EQ(std::ssize(std::set(division.part.begin(), division.part.end())), count);
    }
  }
  EXPECT_EQ(::testing::internal::GetCapturedStdout(), "");
}

TEST(Divide, FindsCommunitiesAndBalances) {
  const Adjacency graph = random_graph(2000, 10);
  const Division division = divide(graph, 4, 1, 1);
  int64_t cut = 0;
  for (Node node = 0; node < graph.num_rows(); ++node) {
    cut += std::ranges::count_if(
        graph.row(node), [&](Node other) { return division.part[other] != division.part[node]; });
  }
  // The planted communities cut 7.5% of the edges, and a random division 75%.
  EXPECT_LT(cut, std::ssize(graph.columns) * 15 / 100);
  for (const PartSizes& sizes : part_sizes(graph, division)) {
    EXPECT_LE(sizes.targets, 525);
  }
}

TEST(Divide, IsRepeatableAndChunksDoNotMoveThePartitions) {
  const Adjacency graph = random_graph(1000);
  const Division chunked = divide(graph, 3, 5, 7);
  const Division whole = divide(graph, 3, 1, 7);
  EXPECT_EQ(divide(graph, 3, 5, 7).part, chunked.part);
  for (Node node = 0; node < graph.num_rows(); ++node) {
    EXPECT_EQ(chunked.partition(node), whole.part[node]);
  }
}

TEST(Divide, RejectsMorePartsThanNodes) {
  EXPECT_THAT(rejection_of([] { divide(random_graph(11), 3, 4, 1); }),
              HasSubstr("11 nodes is too small for 3 partitions of 4 chunks"));
}

std::atomic<int> g_handled_sigterms = 0;

TEST(Divide, LeavesSigtermToTheProgramInEveryThread) {
  const Adjacency graph = random_graph(5000);
  const Division expected = divide(graph, 2, 2, 1);
  struct sigaction ours = {};
  struct sigaction before = {};
  ours.sa_handler = [](int) { ++g_handled_sigterms; };
  ::sigaction(SIGTERM, &ours, &before);
  g_handled_sigterms = 0;
  int raised = 0;
  std::jthread other([&raised](const std::stop_token& stop) {
    for (; !stop.stop_requested(); ++raised) {
      std::raise(SIGTERM);
      std::this_thread::yield();
    }
  });
  do {
    EXPECT_EQ(divide(graph, 2, 2, 1).part, expected.part);
  } while (g_handled_sigterms == 0);
  other.request_stop();
  other.join();
  ::sigaction(SIGTERM, &before, nullptr);
  EXPECT_EQ(g_handled_sigterms.load(), raised);
}

TEST(ForkedCall, ReturnsTheValuesUnlessTheChildIsKilled) {
  EXPECT_EQ(internal::forked_call(2, [](int32_t* out) { out[1] = 7; }),
            (std::vector<int32_t>{0, 7}));
  EXPECT_FALSE(internal::forked_call(2, [](int32_t*) { std::raise(SIGKILL); }).has_value());
}

TEST(ChunkOrder, IsAPermutationKeyedBySeedAndStep) {
  const std::vector<int> order = chunk_order(12, true, 1, 5);
  EXPECT_THAT(chunk_order(4, false, 1, 5), ElementsAre(0, 1, 2, 3));
  EXPECT_TRUE(std::ranges::is_permutation(order, chunk_order(12, false, 1, 5)));
  EXPECT_EQ(order, chunk_order(12, true, 1, 5));
  EXPECT_NE(order, chunk_order(12, true, 1, 6));
  EXPECT_NE(order, chunk_order(12, true, 2, 5));
}

}  // namespace
}  // namespace millrace::gnn
