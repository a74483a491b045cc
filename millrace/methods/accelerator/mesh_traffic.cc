#include "millrace/methods/accelerator/mesh_traffic.h"

#include <algorithm>
#include <cstdlib>

namespace millrace::accelerator {

MeshTraffic::MeshTraffic(const PeArray& array)
    : columns_(array.columns),
      express_length_(array.express_length),
      links_(8 * static_cast<std::size_t>(array.size())) {}

int MeshTraffic::travel(int pe, int distance, bool vertical, double bytes) {
  const int direction = (vertical ? 2 : 0) + (distance < 0 ? 1 : 0);
  const int unit = (vertical ? columns_ : 1) * (distance < 0 ? -1 : 1);
  for (int left = std::abs(distance); left > 0;) {
    const int length = left >= express_length_ ? express_length_ : 1;
    MeshLink& link = links_[8 * pe + 2 * direction + (length > 1 ? 1 : 0)];
    link = {pe, pe + length * unit, link.bytes + bytes};
    link_bytes_ += bytes;
    pe = link.to;
    left -= length;
  }
  return pe;
}

void MeshTraffic::send(const std::vector<int>& senders, const std::vector<int>& receivers,
                       double bytes) {
  // Of this many parts, a sender has one per receiver, and a receiver one per sender.
  const std::size_t parts = senders.size() * receivers.size();
  for (std::size_t part = 0; part < parts;) {
    const std::size_t s = part / receivers.size();
    const std::size_t r = part / senders.size();
    const std::size_t end = std::min((s + 1) * receivers.size(), (r + 1) * senders.size());
    const double share = bytes * static_cast<double>(end - part) / static_cast<double>(parts);
    const int from = senders[s];
    const int to = receivers[r];
    const int corner = travel(from, to % columns_ - from % columns_, false, share);
    travel(corner, to / columns_ - from / columns_, true, share);
    part = end;
  }
  sent_bytes_ += bytes;
}

std::vector<MeshLink> MeshTraffic::used_links() const {
  std::vector<MeshLink> used = links_;
  std::erase_if(used, [](const MeshLink& link) { return link.bytes == 0; });
  return used;
}

double MeshTraffic::hottest_link_bytes() const {
  return std::ranges::max(links_, {}, &MeshLink::bytes).bytes;
}

double MeshTraffic::mean_hops() const { return sent_bytes_ > 0 ? link_bytes_ / sent_bytes_ : 0; }

}  // namespace millrace::accelerator
