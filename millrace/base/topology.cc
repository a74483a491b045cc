#include "millrace/base/topology.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <map>
#include <set>
#include <system_error>
#include <utility>

namespace millrace {
namespace {

// Of a file with a list such as "0-3,8-11".
int lowest_listed_cpu(const std::string& path, int fallback) {
  int cpu = 0;
  return std::ifstream(path) >> cpu ? cpu : fallback;
}

int numa_node_of(const std::string& cpu_folder) {
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator(cpu_folder, ignored)) {
    if (const std::string name = entry.path().filename().string(); name.starts_with("node")) {
      return static_cast<int>(std::strtol(name.c_str() + 4, nullptr, 10));
    }
  }
  return 0;
}

// The first CPU of every core, then the second of every core, and so on.
std::vector<CpuPlace> siblings_last(const std::vector<CpuPlace>& topology) {
  std::map<int, int> seen;  // by core
  std::set<std::pair<int, CpuPlace>> ordered;
  for (const CpuPlace& place : topology) {
    ordered.emplace(seen[place.core]++, place);
  }
  std::vector<CpuPlace> places;
  for (const auto& entry : ordered) {
    places.push_back(entry.second);
  }
  return places;
}

}  // namespace

std::vector<CpuPlace> read_topology(const std::vector<int>& cpus, const std::string& folder) {
  std::vector<CpuPlace> topology;
  for (const int cpu : cpus) {
    const std::string own = fmt::format("{}/cpu{}", folder, cpu);
    const int second_level = lowest_listed_cpu(own + "/cache/index2/shared_cpu_list", 0);
    topology.push_back(
        {.node = numa_node_of(own),
         .cache = lowest_listed_cpu(own + "/cache/index3/shared_cpu_list", second_level),
         .core = lowest_listed_cpu(own + "/topology/thread_siblings_list", cpu),
         .cpu = cpu});
  }
  std::sort(topology.begin(), topology.end());
  return topology;
}

int num_physical_cores(const std::vector<CpuPlace>& topology) {
  std::set<int> cores;
  for (const CpuPlace& place : topology) {
    cores.insert(place.core);
  }
  return static_cast<int>(cores.size());
}

std::vector<std::vector<int>> assign_cpus(const std::vector<CpuPlace>& topology, int ranks,
                                          int threads) {
  const int64_t wanted = int64_t{ranks} * threads;
  if (wanted < num_physical_cores(topology) || wanted > std::ssize(topology)) {
    return {};
  }
  std::vector<CpuPlace> chosen = siblings_last(topology);
  chosen.resize(wanted);
  std::sort(chosen.begin(), chosen.end());
  std::vector<std::vector<int>> sets(ranks);
  for (int64_t i = 0; i < wanted; ++i) {
    sets[i / threads].push_back(chosen[i].cpu);
  }
  return sets;
}

}  // namespace millrace
