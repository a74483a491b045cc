// ControlPlane: the connections between process 0 and every other process that remain from the
// rendezvous, served by one thread. They carry heartbeats, the key-value store, requests to
// connect, and data in chunks, which the other messages overtake. They outlive a failed world, so
// that its survivors can agree on the next one. Each world is a generation with its own process
// numbers and store. A *member* keeps the number with which it has joined.
//
// Thread-safe. Destroying it closes the connections, which the others see as this process's end.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <vector>

#include "millrace/comm/control/key_value_store.h"
#include "millrace/comm/control/rendezvous.h"
#include "millrace/comm/heartbeat.h"

namespace millrace {

struct WorldGeneration {
  uint32_t number = 0;
  int process = 0;                 // this one
  std::vector<int> members;        // by process: its number as a member
  std::vector<std::string> hosts;  // by process
  std::string cause;               // why the generation before was given up
};

struct ControlEvent {
  enum class Kind {
    kConnect,  // the process wants to send tensors to this one
    kLeft,     // it has ended, or given up this generation
    kSilent,   // it has sent no heartbeat for the timeout
    kData,     // `text` is the next chunk of its data
  };
  Kind kind = Kind::kConnect;
  int process = 0;
  std::string text{};  // as WireListener's on_lost() and on_silent() take it
};

class ControlPlane {
 public:
  // A process is given up after `timeout_s` without a heartbeat, or soon after Ctrl-C in process 0.
  ControlPlane(Rendezvous meeting, double timeout_s);
  ~ControlPlane();

  WorldGeneration generation() const;
  std::string address() const;  // see Rendezvous
  const std::optional<std::string>& tensor_secret() const { return tensor_secret_; }
  int num_members() const;  // so far, with the lost ones

  // Gives a member `seconds` instead of the timeout, for its heartbeats and to regroup. 0 undoes
  // that. These three ignore a member that is lost.
  void set_patience(int member, double seconds);
  double silence_s(int member) const;
  // In process 0: closes the member's connection, as after a timeout.
  void dismiss(int member, const std::string& reason);
  // Whether a member that has its own patience is silent now.
  bool awaits_silent_member() const;

  // The listener gets this generation's events, earlier ones included, and must not block. Process
  // 0 hears of the loss of any process, the others of process 0's only. An empty listener stops the
  // calls; none is running on return.
  void listen(std::function<void(const ControlEvent&)> listener);
  // The first loss that waits for a listener.
  std::optional<ControlEvent> pending_loss() const;

  void request_connection(int process);

  // Queues `header` and `body` for a process that this one has a control connection to. They arrive
  // in order as kData events: the header as one chunk, then the body in any number. `owner` keeps
  // the body's memory, which is not copied as a whole. Never blocks.
  void send(int process, std::string header, std::string_view body,
            std::shared_ptr<const void> owner);
  // Waits until the sockets have taken all queued data, at most `timeout_s`.
  void flush(double timeout_s);

  // See KeyValueStore. Throws kTimeout, or kPeerLost once process 0 is lost or the generation is
  // over or cancelled.
  std::string request(uint32_t generation, std::vector<std::string> texts, double timeout_s);
  void cancel_requests(uint32_t generation);

  // Gives this generation up and waits for the next one. Process 0 begins it when every member has
  // called this, ended or fallen silent. False if process 0 is lost. Throws kPeerLost if this
  // process is excluded.
  bool regroup();
  // Says that this process has joined the new generation. True, in all members alike, if all have;
  // otherwise they call regroup() again.
  bool commit();

  // In process 0: makes members of the other processes of a later rendezvous. They are part of the
  // next generation, so regroup() must follow.
  void admit(Rendezvous meeting);
  // In such a process, in place of its first regroup().
  bool await_admission();

 private:
  struct QueuedData {
    std::string header;  // empty once it is sent
    std::string_view body;
    std::shared_ptr<const void> owner;
  };
  struct Peer {
    std::deque<QueuedData> queued;
    bool has_more = false;  // receive_from() has left messages for the next turn
    ControlConnection connection;
    std::string fate;       // why it is no longer a member: "ended", "froze", ...; empty: it is one
    bool left = false;      // it has given up this generation
    bool joined = false;    // it has called commit() for this generation
    double patience_s = 0;  // see set_patience()
  };

  void serve();
  void deliver_events();
  // All of the following need mutex_.
  bool leads() const { return member_ == 0; }
  int process_of(int member) const;
  void send_to_all(ControlMessage::Kind kind);
  void send_queued(Peer& peer);
  void receive_from(int member);
  void handle(int member, const ControlMessage& message);
  void answer(int member, const ControlMessage& request);
  double silence_limit_s(int member) const;
  bool is_overdue(int member) const;
  void give_up_silent(int member);
  void lose(int member, const std::string& fate, ControlEvent::Kind kind, const std::string& text);
  void exclude(int member, const std::string& fate, const std::string& text);
  void begin_generation(uint32_t number, std::vector<int> members, std::string cause);
  void choose_survivors(std::unique_lock<std::mutex>& lock);

  const std::optional<std::string> tensor_secret_;
  std::mutex listener_mutex_;  // taken before mutex_, and held while the listener runs
  std::function<void(const ControlEvent&)> listener_;

  mutable std::mutex mutex_;
  std::condition_variable changed_;
  int member_;
  std::vector<std::string> hosts_;  // by member
  std::string address_;
  std::map<int, Peer> peers_;  // by member
  HeartbeatClock clock_;
  WorldGeneration generation_;
  std::deque<ControlEvent> events_;
  KeyValueStore store_;
  std::map<uint32_t, std::string> replies_;  // by request
  uint32_t num_requests_ = 0;
  bool cancelled_ = false;           // this generation's requests
  bool committed_ = false;           // this generation
  std::vector<std::string> losses_;  // in process 0: since the last commit
  std::string exclusion_;            // why process 0 excluded this process
  bool stopping_ = false;

  int wake_fd_ = -1;  // ends the thread's wait
  std::thread thread_;
};

}  // namespace millrace
