#include "millrace/planning/sim/internal/event_graph.h"

#include <algorithm>
#include <numeric>

#include "millrace/base/error.h"

namespace millrace::internal {

EventGraph::EventGraph(const Cluster& cluster, std::vector<int> processes,
                       std::vector<MessageCost> messages)
    : cluster_(cluster),
      processes_(std::move(processes)),
      messages_(std::move(messages)),
      cores_(processes_.size()),
      connections_(processes_.size() * processes_.size()) {}

EventGraph::Event EventGraph::add(const Node& node, Event after) {
  const auto event = static_cast<Event>(nodes_.size());
  nodes_.push_back(node);
  order(after, event);
  return event;
}

EventGraph::Event EventGraph::work(int rank, double seconds, Event after, bool is_background) {
  return add({.rank = rank, .amount = seconds, .is_background = is_background}, after);
}

EventGraph::Event EventGraph::transfer(int from, int to, double bytes, double messages,
                                       Event after) {
  return from == to ? after
                    : add({.rank = from, .to = to, .amount = bytes, .messages = messages}, after);
}

EventGraph::Event EventGraph::join(Event one, Event other) {
  const Event event = add({}, one);
  order(other, event);
  return event;
}

void EventGraph::run() {
  // Sorts the edges by their earlier events, by counting.
  first_edges_.assign(nodes_.size() + 1, 0);
  for (const auto& [earlier, later] : edges_) {
    ++first_edges_[earlier];
    ++nodes_[later].num_awaited;
  }
  std::partial_sum(first_edges_.begin(), first_edges_.end(), first_edges_.begin());
  std::vector<Event> successors(edges_.size());
  for (auto edge = edges_.rbegin(); edge != edges_.rend(); ++edge) {
    successors[--first_edges_[edge->first]] = edge->second;
  }
  std::size_t num_told = 0;
  for (finish(kStart); num_told < finished_.size() || !due_.empty();) {
    if (num_told < finished_.size()) {
      const Event event = finished_[num_told++];
      for (int edge = first_edges_[event]; edge < first_edges_[event + 1]; ++edge) {
        if (--nodes_[successors[edge]].num_awaited == 0) {
          begin(successors[edge]);
        }
      }
      continue;
    }
    const auto [time_s, due, number] = due_.top();
    due_.pop();
    now_s_ = time_s;
    if (due == Due::kWorkEnds) {
      end_work(number);
    } else if (due == Due::kLinkIsFree) {
      send_next(link_of(number), number);
    } else {
      finish(number);
    }
  }
  MILLRACE_CHECK(finished_.size() == nodes_.size(), "the events of a step wait for each other");
}

void EventGraph::begin(Event event) {
  const Node& node = nodes_[event];
  if (node.to >= 0) {
    begin_transfer(event);
  } else if (node.rank >= 0) {
    cores_[node.rank].ready.emplace(node.is_background, event);
    schedule_core(node.rank);
  } else {
    finish(event);
  }
}

void EventGraph::finish(Event event) {
  nodes_[event].end_s = now_s_;
  finished_.push_back(event);
}

// Starts the most urgent work that is ready, unless the core has work that is as urgent.
void EventGraph::schedule_core(int rank) {
  Core& core = cores_[rank];
  if (core.ready.empty()) {
    return;
  }
  const auto [is_background, next] = core.ready.top();
  if (core.running >= 0 && (is_background || !nodes_[core.running].is_background)) {
    return;
  }
  core.ready.pop();
  const double free_s = std::max(now_s_, core.messages_end_s);
  if (core.running >= 0) {
    Node& interrupted = nodes_[core.running];
    interrupted.amount = std::max(0.0, core.end_s - free_s);
    interrupted.busy_s += now_s_ - core.started_s;
    core.ready.emplace(true, core.running);
  }
  core.running = next;
  core.started_s = now_s_;
  core.end_s = free_s + nodes_[next].amount;
  due_.emplace(core.end_s, Due::kWorkEnds, rank);
}

// The work may have been delayed or interrupted since this was due.
void EventGraph::end_work(int rank) {
  Core& core = cores_[rank];
  if (core.running >= 0 && core.end_s > now_s_) {
    due_.emplace(core.end_s, Due::kWorkEnds, rank);
  } else if (core.running >= 0) {
    nodes_[core.running].busy_s += now_s_ - core.started_s;
    finish(std::exchange(core.running, -1));
    schedule_core(rank);
  }
}

// Returns when the rank will have sent or received the transfer's messages.
double EventGraph::spend_on_messages(int rank, const Node& transfer) {
  const MessageCost cost = messages_.empty() ? MessageCost() : messages_[rank];
  const double seconds = transfer.messages * cost.per_message_s + transfer.amount * cost.per_byte_s;
  Core& core = cores_[rank];
  core.end_s += seconds;
  return core.messages_end_s = std::max(now_s_, core.messages_end_s) + seconds;
}

EventGraph::Link& EventGraph::link_of(int rank) {
  const auto [place, is_new] = links_.try_emplace(processes_[rank]);
  for (int other = 0; is_new && other < std::ssize(processes_); ++other) {
    if (processes_[other] != processes_[rank]) {
      place->second.bytes_per_s =
          std::max(place->second.bytes_per_s, cluster_.bandwidth_between(rank, other));
    }
  }
  return place->second;
}

// Returns when the connection will have carried the transfer, which it gets now.
double EventGraph::carry(const Node& transfer) {
  double& end_s = connections_[transfer.rank * processes_.size() + transfer.to].end_s;
  return end_s = std::max(now_s_, end_s) +
                 transfer.amount / cluster_.bandwidth_between(transfer.rank, transfer.to);
}

void EventGraph::begin_transfer(Event event) {
  Node& node = nodes_[event];
  if (processes_[node.rank] == processes_[node.to]) {
    due_.emplace(carry(node) + cluster_.latency_between(node.rank, node.to), Due::kTransferEnds,
                 event);
    return;
  }
  node.end_s = spend_on_messages(node.rank, node);
  Link& link = link_of(node.rank);
  double& queued_bytes = connections_[node.rank * processes_.size() + node.to].queued_bytes;
  queued_bytes = std::max(queued_bytes, link.served_bytes) + node.amount;
  link.queued.emplace(queued_bytes, event);
  if (!link.is_sending) {
    send_next(link, node.rank);
  }
}

// A message passes through both processors and both links at the same time.
void EventGraph::send_next(Link& link, int rank) {
  link.is_sending = !link.queued.empty();
  if (!link.is_sending) {
    return;
  }
  const auto [served_bytes, event] = link.queued.top();
  link.queued.pop();
  link.served_bytes = served_bytes;
  const Node& node = nodes_[event];
  const double left_s = now_s_ + node.amount / link.bytes_per_s;
  due_.emplace(left_s, Due::kLinkIsFree, rank);
  Link& other = link_of(node.to);
  other.received_s = std::max(now_s_, other.received_s) + node.amount / other.bytes_per_s;
  const double end_s = std::max(
      {node.end_s, left_s, carry(node), other.received_s, spend_on_messages(node.to, node)});
  due_.emplace(end_s + cluster_.latency_between(node.rank, node.to), Due::kTransferEnds, event);
}

}  // namespace millrace::internal
