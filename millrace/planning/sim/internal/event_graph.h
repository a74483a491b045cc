// EventGraph: simulates work and transfers that wait for each other, on the cores and links of a
// cluster whose processes each have one link to a switch. Deterministic; no threads.
//
// A rank does one piece of work at a time. Foreground work interrupts background work, and the
// processor time of messages interrupts both. A process's connections share its outgoing link
// evenly, and its incoming link takes messages in order. That link is as fast as the process's best
// connection. Between the ranks of one process, each pair has a link of its own.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <queue>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/core/cluster.h"
#include "millrace/planning/sim/script_costs.h"

namespace millrace::internal {

class EventGraph {
 public:
  using Event = int;
  static constexpr Event kStart = 0;

  // Both vectors are by rank, and `messages` may be empty. The cluster outlives the object.
  EventGraph(const Cluster& cluster, std::vector<int> processes, std::vector<MessageCost> messages);

  // Each returns the event of its end.
  Event work(int rank, double seconds, Event after, bool is_background = false);
  Event transfer(int from, int to, double bytes, double messages, Event after);
  Event join(Event one, Event other);  // a new event, which order() may give more to wait for
  void order(Event earlier, Event later) { edges_.emplace_back(earlier, later); }

  void run();  // once
  double end_s(Event event) const { return nodes_[event].end_s; }
  // The time for which work held its core, with the messages that interrupted it.
  double busy_s(Event event) const { return nodes_[event].busy_s; }

 private:
  struct Node {
    int rank = -1;      // none for a join
    int to = -1;        // of a transfer
    double amount = 0;  // the seconds that work has left, or the bytes of a transfer
    double messages = 0;
    bool is_background = false;
    int num_awaited = 0;
    double end_s = 0;  // of a transfer on its way, when it will have left
    double busy_s = 0;
  };
  template <class... Keys>
  using MinHeap =
      std::priority_queue<std::tuple<Keys...>, std::vector<std::tuple<Keys...>>, std::greater<>>;
  struct Core {
    MinHeap<bool, Event> ready;  // the foreground first
    Event running = -1;
    double started_s = 0;
    double end_s = 0;
    double messages_end_s = 0;
  };
  struct Link {
    MinHeap<double, Event> queued;  // by the bytes that their connection has sent with them
    double served_bytes = 0;        // that key of the last one
    bool is_sending = false;
    double received_s = 0;
    double bytes_per_s = 0;
  };
  struct Connection {
    double queued_bytes = 0;
    double end_s = 0;
  };
  enum class Due : uint8_t { kWorkEnds, kLinkIsFree, kTransferEnds };

  Event add(const Node& node, Event after);
  void begin(Event event);
  void finish(Event event);
  void schedule_core(int rank);
  void end_work(int rank);
  double spend_on_messages(int rank, const Node& transfer);
  Link& link_of(int rank);
  void begin_transfer(Event event);
  double carry(const Node& transfer);
  void send_next(Link& link, int rank);

  const Cluster& cluster_;
  const std::vector<int> processes_;
  const std::vector<MessageCost> messages_;
  std::vector<Node> nodes_{1};
  std::vector<std::pair<Event, Event>> edges_;
  std::vector<int> first_edges_;  // by event, once the edges are sorted
  std::vector<Event> finished_;   // whose successors have not heard of it
  std::vector<Core> cores_;
  std::map<int, Link> links_;            // by process
  std::vector<Connection> connections_;  // by sender and receiver
  MinHeap<double, Due, int> due_;        // with a rank, or with the event of a transfer
  double now_s_ = 0;
};

}  // namespace millrace::internal
