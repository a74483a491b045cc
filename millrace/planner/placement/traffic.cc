#include "millrace/planner/placement/traffic.h"

#include <cmath>

namespace millrace {

std::vector<double> sent_bytes_by_rank(const Plan& plan, const Profile& profile,
                                       const LinkCodecs& codecs) {
  std::vector<double> sent(plan.workers);
  const std::vector<StageLink> links = chain_links(plan.num_stages());
  const std::vector<int64_t> bytes =
      link_bytes(plan, profile, links, static_cast<double>(profile.samples_per_microbatch));
  for (std::size_t i = 0; i < links.size(); ++i) {
    const auto codec = codecs.find(links[i]);
    const int64_t each = codec == codecs.end() ? bytes[i] : encoded_bytes(*codec->second, bytes[i]);
    for (const int stage : {links[i].from, links[i].to}) {
      const std::vector<int>& ranks = plan.stages[stage].ranks;
      for (const int rank : ranks) {
        sent[rank] += static_cast<double>(each) / static_cast<double>(ranks.size());
      }
    }
  }
  return sent;
}

std::vector<int64_t> link_ratios_by_layer(const Plan& plan, const LinkCodecs& codecs) {
  std::vector<int64_t> ratios;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    const auto codec = codecs.find({stage - 1, stage});
    ratios.push_back(codec == codecs.end() ? 1 : std::llround(compression_ratio(*codec->second)));
    ratios.insert(ratios.end(), plan.stages[stage].layers.size() - 1, 1);
  }
  return ratios;
}

}  // namespace millrace
