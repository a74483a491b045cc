#include "millrace/comm/transport/mailbox.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/cores.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

Error at_message(Error error, int rank, const MessageTag& tag) {
  error.at_rank(rank);
  if (tag.kind < kFirstEngineKind) {
    error.at_microbatch(tag.microbatch);
  }
  return error;
}

}  // namespace

double default_spin_s(int num_ranks) {
  constexpr double kSpinS = 30e-6;  // a few times what waking a sleeper takes
  return num_ranks <= num_usable_cores() ? kSpinS : 0.0;
}

namespace internal {

void check_timeout(double timeout_s) {
  if (!(timeout_s > 0)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a wait needs a time limit above 0 s, found {} s", timeout_s));
  }
}

std::chrono::steady_clock::time_point deadline_after(double start_s, double timeout_s) {
  // Beyond a century the clock's integers would overflow.
  const std::chrono::duration<double> since_epoch(start_s + std::min(timeout_s, 3e9));
  return std::chrono::steady_clock::time_point(
      std::chrono::duration_cast<std::chrono::steady_clock::duration>(since_epoch));
}

void throw_receive_timeout(int to, const HeldMessage& wanted, double waited_s,
                           const std::vector<HeldMessage>& held) {
  constexpr std::size_t kShown = 4;
  std::string box = "its mailbox is empty";
  if (!held.empty()) {
    std::vector<std::string> parts;
    for (std::size_t i = 0; i < std::min(held.size(), kShown); ++i) {
      parts.push_back(fmt::format("{} from rank {}", to_string(held[i].tag), held[i].from));
    }
    box = fmt::format("its mailbox holds {}: {}{}", held.size(), join(parts, "; "),
                      held.size() > kShown ? "; ..." : "");
  }
  throw at_message(
      Error(ErrorCode::kTimeout,
            fmt::format("rank {} waits for {} from rank {}, timed out after {:.1f} s; {}; check "
                        "what rank {} was doing, or raise parallel.timeout_s if it is only slow",
                        to, to_string(wanted.tag), wanted.from, waited_s, box, wanted.from)),
      to, wanted.tag);
}

void throw_nothing_came(int to, uint16_t lane, double waited_s) {
  throw Error(
      ErrorCode::kTimeout,
      fmt::format(
          "rank {} waits on channel {} for a message from any rank, timed out after {:.1f} s; "
          "check what the other ranks were doing, or raise parallel.timeout_s if they are only "
          "slow",
          to, lane, waited_s))
      .at_rank(to);
}

void throw_unlike_message(int to, const HeldMessage& message, const Fingerprint& expected,
                          const Fingerprint& found) {
  throw at_message(Error(ErrorCode::kInvalidArgument,
                         fmt::format("rank {} expected {} as {} from rank {}, found {}; a stage's "
                                     "output must match the next stage's input in shape and dtype",
                                     to, to_string(expected), to_string(message.tag), message.from,
                                     to_string(found))),
                   to, message.tag);
}

void throw_box_full(int to, const HeldMessage& message, std::size_t max_held) {
  throw at_message(
      Error(ErrorCode::kInternal,
            fmt::format(
                "the mailbox of rank {}{} is full with {} unreceived messages; rank {} cannot send "
                "{} (check that every send in the schedule has a matching receive)",
                to, message.tag.lane == 0 ? "" : fmt::format(", channel {},", message.tag.lane),
                max_held, message.from, to_string(message.tag))),
      message.from, message.tag);
}

}  // namespace internal
}  // namespace millrace
