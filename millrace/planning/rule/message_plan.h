// A fixed list of all-reduces for a stage's gradients, in place of one bucket size. `millrace
// replay` proposes it, and `gradient-flow` follows it.
//
// Source: Hu et al., dPRO, MLSys 2022, arXiv:2205.02473, tensor fusion and tensor partition.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace millrace {

inline constexpr int kMaxMessageParts = 1024;

struct PlannedMessage {
  int64_t bytes = 0;  // it starts once so many are ready; the last waits for all that remain
  int parts = 1;      // all-reduces of equal size
  bool operator==(const PlannedMessage&) const = default;
};

// In the order of the backward pass.
using MessagePlan = std::vector<PlannedMessage>;

// "4096/1,1048576/4": the bytes and parts of each message.
std::string format_message_plan(const MessagePlan& plan);
// Nothing for any other text.
std::optional<MessagePlan> parse_message_plan(std::string_view text);

}  // namespace millrace
