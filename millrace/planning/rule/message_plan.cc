#include "millrace/planning/rule/message_plan.h"

#include <charconv>

#include "millrace/base/text.h"

namespace millrace {
namespace {

template <typename Integer>
bool parse_message_field(const std::string& text, Integer& value) {
  const char* last = text.data() + text.size();
  const auto [end, error] = std::from_chars(text.data(), last, value);
  return error == std::errc() && end == last && value > 0;
}

}  // namespace

std::string format_message_plan(const MessagePlan& plan) {
  std::vector<std::string> items;
  for (const PlannedMessage& message : plan) {
    items.push_back(join({std::to_string(message.bytes), std::to_string(message.parts)}, "/"));
  }
  return join(items, ",");
}

std::optional<MessagePlan> parse_message_plan(std::string_view text) {
  MessagePlan plan;
  for (const std::string& item : split(text, ',')) {
    const std::vector<std::string> fields = split(trim(item), '/');
    PlannedMessage& message = plan.emplace_back();
    if (fields.size() != 2 || !parse_message_field(fields[0], message.bytes) ||
        !parse_message_field(fields[1], message.parts) || message.parts > kMaxMessageParts) {
      return std::nullopt;
    }
  }
  return plan;
}

}  // namespace millrace
