#include "millrace/base/topology.h"

#include <fmt/format.h>
#include <gtest/gtest.h>

#include "millrace/base/cores.h"
#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"

namespace millrace {
namespace {

using CpuSets = std::vector<std::vector<int>>;

// Even CPUs are on node 0 and odd ones on node 1. CPUs n and n + 4 share a core.
std::vector<CpuPlace> two_sockets(const std::vector<int>& cpus) {
  const ScratchFolder folder;
  for (int cpu = 0; cpu < 8; ++cpu) {
    const std::string own = fmt::format("{}/cpu{}", folder.file("cpus"), cpu);
    make_directories(fmt::format("{}/node{}", own, cpu % 2));
    make_directories(own + "/topology");
    make_directories(own + "/cache/index3");
    write_file_atomically(own + "/topology/thread_siblings_list",
                          fmt::format("{},{}\n", cpu % 4, cpu % 4 + 4));
    write_file_atomically(own + "/cache/index3/shared_cpu_list",
                          cpu % 2 == 0 ? "0,2,4,6\n" : "1,3,5,7\n");
  }
  return read_topology(cpus, folder.file("cpus"));
}

TEST(Topology, RanksGetNeighboursAndSiblingsComeLast) {
  const std::vector<CpuPlace> all = two_sockets({0, 1, 2, 3, 4, 5, 6, 7});
  EXPECT_EQ(num_physical_cores(all), 4);
  EXPECT_EQ(assign_cpus(all, 2, 2), CpuSets({{0, 2}, {1, 3}}));
  EXPECT_EQ(assign_cpus(all, 4, 1), CpuSets({{0}, {2}, {1}, {3}}));
  EXPECT_EQ(assign_cpus(all, 2, 4), CpuSets({{0, 4, 2, 6}, {1, 5, 3, 7}}));
  EXPECT_TRUE(assign_cpus(all, 3, 1).empty()) << "a core would stay free";
  EXPECT_TRUE(assign_cpus(all, 3, 3).empty()) << "more threads than CPUs";
}

TEST(Topology, StaysWithinTheMask) {
  const std::vector<CpuPlace> some = two_sockets({1, 5, 6});
  EXPECT_EQ(num_physical_cores(some), 2);
  EXPECT_EQ(assign_cpus(some, 1, 2).at(0), std::vector<int>({6, 1}));
  EXPECT_EQ(num_physical_cores(read_topology({1, 5, 6}, "/no/such/folder")), 3);
}

TEST(Topology, MasksOverlapOnlyOnOneMachine) {
  EXPECT_TRUE(cores_overlap(usable_cores_id(), usable_cores_id()));
  EXPECT_TRUE(cores_overlap("a:0,1", "a:1,2:/group"));
  EXPECT_FALSE(cores_overlap("a:0,1", "a:10,11"));
  EXPECT_FALSE(cores_overlap("a:0,1", "b:0,1"));
}

}  // namespace
}  // namespace millrace
