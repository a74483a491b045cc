#include "millrace/comm/transfers.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "millrace/comm/transport/message.h"

namespace millrace {
namespace {

const char* content_of(const FrameArrival& arrival) {
  switch (arrival.kind) {
    case FrameArrival::kNote:
      return arrival.from_process == 0 ? "commands" : "replies";
    case static_cast<int32_t>(ActionKind::kSendForward):
      return "activations";
    case static_cast<int32_t>(ActionKind::kSendBackward):
      return "activation gradients";
    case kInputMessage:
      return "inputs";
    case kWeightMessage:
      return "weights";
    case kGradientMessage:
      return "weight gradients";
    case kPrefetchMessage:
      return "frozen weights";
    default:
      return "other";
  }
}

// Returns the least difference between the two clocks' times of a frame, or infinity.
double quickest_s(const std::vector<FrameArrival>& log, int from_process) {
  double least_s = std::numeric_limits<double>::infinity();
  for (const FrameArrival& each : log) {
    if (each.from_process == from_process) {
      least_s = std::min(least_s, each.arrived_s - each.sent_s);
    }
  }
  return least_s;
}

}  // namespace

std::vector<TraceTransfer> join_arrivals(const std::vector<std::vector<FrameArrival>>& logs) {
  std::vector<double> ahead_s = {0};  // of process 0's clock
  for (int process = 1; process < std::ssize(logs); ++process) {
    ahead_s.push_back((quickest_s(logs[process], 0) - quickest_s(logs[0], process)) / 2);
  }
  std::vector<TraceTransfer> transfers;
  for (int to = 0; to < std::ssize(logs); ++to) {
    for (const FrameArrival& each : logs[to]) {
      const double start_s = each.sent_s - ahead_s.at(each.from_process);
      const double end_s = each.arrived_s - ahead_s[to];
      if (std::isfinite(start_s) && std::isfinite(end_s)) {
        transfers.push_back({each.from_process, to, content_of(each), each.bytes, start_s,
                             std::max(start_s, end_s)});
      }
    }
  }
  std::ranges::stable_sort(transfers, {}, &TraceTransfer::start_s);
  return transfers;
}

}  // namespace millrace
