#include "millrace/planning/planner/device_chain/device_clusters.h"

#include <algorithm>
#include <numeric>
#include <set>

namespace millrace::internal {
namespace {

constexpr double kGap = 2;

// Root of a device's set.
int root_of(std::vector<int>& parent, int device) {
  while (parent[static_cast<std::size_t>(device)] != device) {
    int& up = parent[static_cast<std::size_t>(device)];
    up = parent[static_cast<std::size_t>(up)];
    device = up;
  }
  return device;
}

// Slower links do not join; 0 when all do.
double least_fast_bandwidth(const Cluster& cluster, int workers) {
  std::set<double> bandwidths;
  for (int a = 0; a < workers; ++a) {
    for (int b = a + 1; b < workers; ++b) {
      bandwidths.insert(cluster.bandwidth_between(a, b));
    }
  }
  double fast = 0;
  double widest = kGap;
  double slower = 0;
  for (const double bandwidth : bandwidths) {
    if (slower > 0 && bandwidth / slower >= widest) {
      // Of equal gaps the first, which splits least.
      if (fast == 0 || bandwidth / slower > widest) {
        fast = bandwidth;
      }
      widest = bandwidth / slower;
    }
    slower = bandwidth;
  }
  return fast;
}

}  // namespace

std::vector<std::vector<int>> device_clusters(const Cluster& cluster, int workers) {
  const double fast = least_fast_bandwidth(cluster, workers);
  std::vector<int> parent(static_cast<std::size_t>(workers));
  std::iota(parent.begin(), parent.end(), 0);
  for (int a = 0; a < workers; ++a) {
    for (int b = a + 1; b < workers; ++b) {
      if (cluster.bandwidth_between(a, b) >= fast) {
        const int one = root_of(parent, a);
        const int other = root_of(parent, b);
        parent[static_cast<std::size_t>(std::max(one, other))] = std::min(one, other);
      }
    }
  }
  std::vector<std::vector<int>> clusters;
  std::vector<int> cluster_of(static_cast<std::size_t>(workers), -1);
  for (int device = 0; device < workers; ++device) {
    int& cluster_number = cluster_of[static_cast<std::size_t>(root_of(parent, device))];
    if (cluster_number == -1) {
      cluster_number = static_cast<int>(clusters.size());
      clusters.emplace_back();
    }
    clusters[static_cast<std::size_t>(cluster_number)].push_back(device);
  }
  return clusters;
}

}  // namespace millrace::internal
