#include "millrace/methods/replay/partition.h"

#include <algorithm>
#include <utility>

namespace millrace {
namespace {

// The partial replay: one link, and an optimizer that starts after the backward pass.
double update_end_s(const std::vector<ReadyTensor>& tensors,
                    const std::vector<FusedMessage>& messages, const ReductionLine& line,
                    double update_byte_s) {
  const MessagePlan plan = to_message_plan(tensors, messages);
  double reduced_s = 0;
  double updated_s = tensors.back().ready_s;
  for (std::size_t m = 0; m < plan.size(); ++m) {
    const double bytes = static_cast<double>(plan[m].bytes) / plan[m].parts;
    reduced_s = std::max(reduced_s, tensors[static_cast<std::size_t>(messages[m].last)].ready_s);
    for (int part = 0; part < plan[m].parts; ++part) {
      reduced_s += line.seconds(bytes);
      updated_s = std::max(updated_s, reduced_s) + update_byte_s * bytes;
    }
  }
  return updated_s;
}

}  // namespace

std::vector<FusedMessage> choose_messages(const std::vector<ReadyTensor>& tensors,
                                          const ReductionLine& line, double update_byte_s) {
  constexpr int kMostParts = 16;
  constexpr double kLeastGain = 0.002;
  const Fusion fusion = best_fusion(tensors, [&](double bytes) { return line.seconds(bytes); });
  // What an all-reduce must gain. Without a spare core, even a hidden one interrupts the rank.
  const double price_s =
      std::max(kLeastGain * fusion.end_s, std::min(line.contention_s, line.fixed_s) / 2);
  const auto cost_s = [&](const std::vector<FusedMessage>& messages) {
    double sum_s = update_end_s(tensors, messages, line, update_byte_s);
    for (const FusedMessage& message : messages) {
      sum_s += price_s * message.parts;
    }
    return sum_s;
  };
  std::vector<FusedMessage> best = fusion.messages;
  const auto consider = [&](std::vector<FusedMessage> messages) {
    if (cost_s(messages) < cost_s(best)) {
      best = std::move(messages);
    }
  };
  for (std::size_t m = best.size() - 1; m > 0; --m) {
    std::vector<FusedMessage> joined = best;
    joined[m - 1].last = joined[m].last;
    joined.erase(joined.begin() + static_cast<std::ptrdiff_t>(m));
    consider(std::move(joined));
  }
  for (std::size_t m = best.size(); m-- > 0;) {
    std::vector<FusedMessage> parted = best;
    for (int parts = 2; parts <= kMostParts; ++parts) {
      parted[m].parts = parts;
      consider(parted);
    }
  }
  return best;
}

}  // namespace millrace
