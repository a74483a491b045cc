// The load on the links between the PEs of an array. A message goes along its row and then along
// its column, and takes an express link whenever that does not overshoot.
#pragma once

#include <vector>

#include "millrace/methods/accelerator/hardware.h"

namespace millrace::accelerator {

struct MeshLink {
  int from = 0;  // PEs, numbered row by row
  int to = 0;
  double bytes = 0;
};

class MeshTraffic {
 public:
  explicit MeshTraffic(const PeArray& array);

  // A tensor that is divided evenly and in order among the senders, and among the receivers.
  void send(const std::vector<int>& senders, const std::vector<int>& receivers, double bytes);

  std::vector<MeshLink> used_links() const;
  double hottest_link_bytes() const;
  double mean_hops() const;  // of a byte; 0 without traffic

 private:
  // Moves `distance` rows or columns from `pe`, and returns where it ends.
  int travel(int pe, int distance, bool vertical, double bytes);

  int columns_;
  int express_length_;
  std::vector<MeshLink> links_;  // eight per PE: two lengths in four directions
  double sent_bytes_ = 0;
  double link_bytes_ = 0;
};

}  // namespace millrace::accelerator
