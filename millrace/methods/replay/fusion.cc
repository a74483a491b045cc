#include "millrace/methods/replay/fusion.h"

#include <algorithm>
#include <limits>
#include <utility>

namespace millrace {

Fusion best_fusion(const std::vector<ReadyTensor>& tensors, const MessageSeconds& seconds) {
  const std::size_t n = tensors.size();
  // best[j]: the end of the first j tensors' messages, and the last of these.
  std::vector<FusedMessage> best(n + 1);
  for (std::size_t j = 1; j <= n; ++j) {
    best[j].end_s = std::numeric_limits<double>::infinity();
    double bytes = 0;
    for (std::size_t i = j; i-- > 0;) {
      bytes += tensors[i].bytes;
      const double start_s =
          i == 0 ? tensors[j - 1].ready_s : std::max(tensors[j - 1].ready_s, best[i].end_s);
      const double end_s = start_s + seconds(bytes);
      if (end_s < best[j].end_s) {
        best[j] = {static_cast<int>(i), static_cast<int>(j) - 1, 1, end_s};
      }
    }
  }
  Fusion fusion;
  fusion.end_s = n == 0 ? 0 : best[n].end_s;
  for (std::size_t j = n; j > 0; j = static_cast<std::size_t>(best[j].first)) {
    fusion.messages.push_back(best[j]);
  }
  std::reverse(fusion.messages.begin(), fusion.messages.end());
  return fusion;
}

Fusion threshold_fusion(const std::vector<ReadyTensor>& tensors, const MessageSeconds& seconds,
                        double threshold_bytes) {
  Fusion fusion;
  double bytes = 0;
  int first = 0;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    bytes += tensors[i].bytes;
    if (bytes >= threshold_bytes || i + 1 == tensors.size()) {
      const double start_s =
          fusion.messages.empty() ? tensors[i].ready_s : std::max(tensors[i].ready_s, fusion.end_s);
      fusion.end_s = start_s + seconds(bytes);
      fusion.messages.push_back({first, static_cast<int>(i), 1, fusion.end_s});
      first = static_cast<int>(i) + 1;
      bytes = 0;
    }
  }
  return fusion;
}

MessagePlan to_message_plan(const std::vector<ReadyTensor>& tensors,
                            const std::vector<FusedMessage>& messages) {
  MessagePlan plan;
  for (const FusedMessage& message : messages) {
    plan.push_back({0, message.parts});
    for (int k = message.first; k <= message.last; ++k) {
      plan.back().bytes += static_cast<int64_t>(tensors[static_cast<std::size_t>(k)].bytes);
    }
  }
  return plan;
}

std::vector<FusedMessage> planned_messages(const std::vector<ReadyTensor>& tensors,
                                           const MessagePlan& plan) {
  std::vector<FusedMessage> messages;
  double bytes = 0;
  for (std::size_t k = 0; k < tensors.size(); ++k) {
    const PlannedMessage& next = plan.at(messages.size());
    bytes += tensors[k].bytes;
    const bool is_full =
        messages.size() + 1 < plan.size() && bytes >= static_cast<double>(next.bytes);
    if (is_full || k + 1 == tensors.size()) {
      messages.push_back(
          {messages.empty() ? 0 : messages.back().last + 1, static_cast<int>(k), next.parts});
      bytes = 0;
    }
  }
  return messages;
}

bool operator_fusion_is_sound(double q_s, double p1_s, double p2_s, double fused_s) {
  return q_s <= p1_s + p2_s - fused_s;
}

}  // namespace millrace
