#include "millrace/planning/rule/buckets.h"

#include <algorithm>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/planning/rule/internal/ready_ranges.h"

namespace millrace {
namespace {

class BucketedRule final : public Rule {
 public:
  BucketedRule(int64_t bucket_bytes, bool divides)
      : bucket_bytes_(bucket_bytes), divides_(divides) {}
  explicit BucketedRule(MessagePlan messages) : messages_(std::move(messages)) {}

  Task gradients_ready(Port& port, Range range, bool last) override {
    // A single all-reduce overlaps with nothing, so handing it to another thread only costs time.
    if (messages_.size() == 1 && planned_parts() == 1) {
      if (last) {
        const Range whole{0, port.num_elements()};
        co_await port.all_reduce(port.gradient(), whole);
      }
      co_return;
    }
    const int64_t bucket = bucket_elements(port);
    if (const std::optional<Range> joined = ready_.add(range, bucket)) {
      start(port, *joined,
            divides_ ? (joined->size() - 1) / std::max<int64_t>(bucket, 1) + 1 : planned_parts());
    }
    // The last bucket does not wait for the REDUCE: the rank may run its other stages before that.
    num_ready_ += range.size();
    if (last || num_ready_ == port.num_elements()) {
      const std::vector<Range> rest = ready_.take_rest();
      for (const Range& joined : rest) {
        start(port, joined, planned_parts());
      }
    }
    if (!last) {
      co_return;
    }
    num_ready_ = 0;
    message_ = 0;
    for (const int64_t number : started_) {
      co_await port.reduced(number);
    }
    started_.clear();
  }

  Task step(Port& port) override {
    port.apply(port.gradient(), port.update().samples);
    co_return;
  }

 private:
  int64_t bucket_elements(Port& port) const {
    if (message_ + 1 == messages_.size()) {
      return port.num_elements();
    }
    return internal::elements_in(messages_.empty() ? bucket_bytes_ : messages_[message_].bytes,
                                 port.gradient());
  }

  int64_t planned_parts() const { return messages_.empty() ? 1 : messages_[message_].parts; }

  // The parts' sizes differ by at most one element.
  void start(Port& port, Range range, int64_t num_parts) {
    for (int64_t left = std::min(num_parts, range.size()); left > 0; --left) {
      const Range part{range.end - range.size() / left, range.end};
      started_.push_back(port.start_all_reduce(port.gradient(), part, Port::kEverybody));
      range.end = part.begin;
    }
    if (message_ + 1 < messages_.size()) {
      ++message_;
    }
  }

  const int64_t bucket_bytes_ = 0;
  const bool divides_ = false;
  const MessagePlan messages_{};  // if there are any, they replace both
  std::size_t message_ = 0;       // the next of this update
  internal::ReadyRanges ready_;
  int64_t num_ready_ = 0;  // elements, in this update
  std::vector<int64_t> started_;
};

}  // namespace

std::unique_ptr<Rule> bucketed_rule(int64_t bucket_bytes, bool divides) {
  return std::make_unique<BucketedRule>(bucket_bytes, divides);
}

std::unique_ptr<Rule> bucketed_rule(MessagePlan messages) {
  return std::make_unique<BucketedRule>(std::move(messages));
}

bool uses_buckets(std::string_view rule, int64_t bucket_bytes) {
  return rule == "bsp" && bucket_bytes > 0;
}

bool updates_by_bucket(std::string_view rule, const Value& options, int64_t bucket_bytes) {
  const Value* messages = options.find("messages");
  return uses_buckets(rule, bucket_bytes) || (messages != nullptr && messages->string != "none");
}

RuleTraits planned_traits(const RuleEntry& rule, int64_t bucket_bytes) {
  RuleTraits traits = rule.traits;
  traits.overlaps = traits.overlaps || uses_buckets(rule.name, bucket_bytes);
  return traits;
}

std::unique_ptr<Rule> planned_rule(const RuleEntry& rule, const RuleConfig& config,
                                   int64_t bucket_bytes) {
  return uses_buckets(rule.name, bucket_bytes) ? bucketed_rule(bucket_bytes, true)
                                               : rule.make(config);
}

}  // namespace millrace
