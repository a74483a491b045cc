// What is measured between processes, over real Gloo connections on this machine. Signs and shapes
// only: times are the machine's.
#if __has_include(<gloo/context.h>)
#include <gtest/gtest.h>

#include <algorithm>

#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/profiler/measure_collectives.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

TEST(MeasureProcesses, LevelsAreProcessesAndTheirRanks) {
  for (const auto& [num_ranks, num_processes, sizes] :
       {std::tuple{4, 2, std::vector<int>{2, 2}}, std::tuple{2, 2, std::vector<int>{2}},
        std::tuple{3, 2, std::vector<int>{3}}}) {
    Worlds worlds = joined_worlds(num_ranks, num_processes, 60);
    std::vector<Cluster> clusters(static_cast<std::size_t>(num_processes));
    const auto errors = run_ranks(num_processes, [&](int process) {
      const auto p = static_cast<std::size_t>(process);
      clusters[p] = measure_cluster(*worlds[p], "a machine");
    });
    EXPECT_EQ(thrown(errors), "");
    const Cluster& cluster = clusters.front();
    EXPECT_EQ(cluster.measured_on, "a machine");
    EXPECT_EQ(cluster.num_devices(), num_ranks);
    ASSERT_EQ(cluster.levels.size(), sizes.size());
    for (std::size_t i = 0; i < sizes.size(); ++i) {
      EXPECT_EQ(cluster.levels[i].size, sizes[i]);
      EXPECT_GT(cluster.levels[i].latency_s, 0);
      EXPECT_LT(cluster.levels[i].latency_s, 1);
      EXPECT_GT(cluster.levels[i].bandwidth_bytes_per_s, 1e4);
      EXPECT_LT(cluster.levels[i].bandwidth_bytes_per_s, 1e13);
    }
    EXPECT_GT(cluster.levels.back().send_s, 0);
    EXPECT_LT(cluster.levels.back().send_s, 1);
    EXPECT_GE(cluster.levels.back().send_s_per_byte, 0);
    EXPECT_LT(cluster.levels.back().send_s_per_byte, 1e-4);
    EXPECT_FALSE(cluster.levels.back().all_reduce_latency_s.has_value())
        << "programs between processes are timed, or measured one by one";
    close_all(worlds);
  }
}

TEST(MeasureProcesses, HostsOfSeveralProcessesAreALevel) {
  for (const auto& [hosts, sizes] :
       {std::pair<std::vector<std::string>, std::vector<int>>{{"a", "a", "b", "b"}, {1, 2, 2}},
        {{"a", "b", "a", "b"}, {1, 4}}}) {
    std::atomic<int> port{0};
    const auto clusters = made_by_all(4, [&, &names = hosts](int process) {
      Rendezvous meeting = rendezvous(loopback_place(process, 4), shared_port(port), 60);
      meeting.hosts = names;
      JoinedOptions options;
      options.num_ranks = 4;
      JoinedWorld world(join_gloo(std::make_shared<ControlPlane>(std::move(meeting), 60), 60),
                        options);
      Cluster cluster = measure_cluster(world, "a machine");
      world.close(60);
      return cluster;
    });
    std::vector<int> found;
    for (const NetworkLevel& level : clusters[0].levels) {
      found.push_back(level.size);
      EXPECT_EQ(level.latency_s > 0, level.size > 1);
    }
    EXPECT_EQ(found, sizes);
    EXPECT_EQ(clusters[3], clusters[0]);
  }
}

int64_t num_auto_candidates() {
  return std::ranges::count_if(collectives(), &CollectiveEntry::is_auto_candidate);
}

TEST(MeasureProcesses, EveryCollectiveIsMeasuredOrTheOneAskedFor) {
  Worlds worlds = joined_worlds(4, 2, 60);
  std::vector<std::vector<CollectiveFit>> all(2);
  std::vector<std::vector<CollectiveFit>> one(2);
  const auto errors = run_ranks(2, [&](int process) {
    const auto p = static_cast<std::size_t>(process);
    all[p] = measure_collectives(*worlds[p], "auto", 1e6);
    one[p] = measure_collectives(*worlds[p], "copper", 1e6);
  });
  EXPECT_EQ(thrown(errors), "");
  EXPECT_EQ(std::ssize(all[0]), num_auto_candidates()) << "all are offered for two";
  for (const CollectiveFit& fit : all[0]) {
    EXPECT_EQ(fit.num_members, 2);
    EXPECT_GT(fit.small_s, 0);
    EXPECT_GE(fit.large_s, fit.small_s);
    EXPECT_LT(fit.small_bytes, fit.large_bytes);
  }
  ASSERT_EQ(one[0].size(), 1U);
  EXPECT_EQ(one[0][0].name, "copper");
  close_all(worlds);
}

// A delayed link is measured as any other; the engine's own reduction would not be delayed.
TEST(MeasureProcesses, ADelayIsSeenAndNativeIsNotOffered) {
  constexpr double kDelayS = 0.004;
  Worlds worlds = joined_worlds(2, 2, 60, {}, kDelayS);
  std::vector<Cluster> clusters(2);
  std::vector<std::vector<CollectiveFit>> all(2);
  const auto errors = run_ranks(2, [&](int process) {
    const auto p = static_cast<std::size_t>(process);
    clusters[p] = measure_cluster(*worlds[p], "a machine");
    all[p] = measure_collectives(*worlds[p], "auto", 1e6);
  });
  EXPECT_EQ(thrown(errors), "");
  EXPECT_GE(clusters[0].levels.back().latency_s, kDelayS);
  EXPECT_EQ(std::ssize(all[0]), num_auto_candidates() - 1);
  for (const CollectiveFit& fit : all[0]) {
    EXPECT_NE(fit.name, "native");
    EXPECT_GE(fit.small_s, kDelayS) << fit.name;
  }
  close_all(worlds);
}

}  // namespace
}  // namespace millrace
#endif
