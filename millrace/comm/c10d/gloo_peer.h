// The frames to and from one other process over Gloo. gloo_wire.cc makes the connection, starts the
// two threads, and reports losses.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <thread>

#include "millrace/comm/c10d/gloo_group.h"
#include "millrace/comm/control/control_frames.h"
#include "millrace/comm/sealed_frames.h"
#include "millrace/comm/wire.h"

namespace millrace {

struct GlooPeer {
  // After a send has failed, for the other's last words, which come by another connection.
  static constexpr std::chrono::seconds kLastWords{1};

  using Deliver = std::function<void(const Frame& frame, at::Tensor payload)>;
  using WorkHandle = c10::intrusive_ptr<c10d::Work>;

  struct Unposted {
    at::Tensor message;
    at::Tensor payload;  // not defined if it is part of the message
    int payload_tag = 0;
    uint64_t sealed_bytes = 0;
  };

  struct Pending {
    WorkHandle header;
    WorkHandle payload;
    bool ends_frame = true;
    void abort() const {
      for (const WorkHandle& work : {header, payload}) {
        if (work) {
          work->abort();
        }
      }
    }
  };

  struct Failure {
    std::string why;
    bool is_damage = false;  // the bytes were not the other process's
  };

  struct Expected {
    at::Tensor part;
    WorkHandle work;
  };

  std::mutex mutex;
  std::condition_variable changed;
  std::atomic<bool> started{false};  // its sender's thread was started
  GlooPair pair;
  std::deque<Unposted> unposted;          // waiting for the connection, or to be sealed
  std::deque<Pending> pending;            // sent and not known to have left
  Pending completing;                     // the one that the sender's thread waits for
  WorkHandle receiving;                   // what the receiver's thread waits for
  std::map<uint32_t, Expected> expected;  // by slot: payloads asked for before their frames
  std::set<uint32_t> begun;               // slots whose frame came before anybody expected it
  uint64_t num_queued = 0;
  uint64_t num_sent = 0;
  std::optional<std::string> send_failure;
  ControlFrameReader control_frames;  // the control plane's listener alone uses it
  bool heard_bye = false;
  bool heard_control_bye = false;
  bool lost = false;
  bool closing = false;
  std::thread receiver;
  std::thread sender;

  bool is_open() const { return started && !lost && !closing; }
  bool has_left() const { return heard_bye || heard_control_bye; }
  bool is_connected() const { return pair.outgoing != nullptr; }
  bool is_sealed() const { return pair.sealer.has_value(); }

  // As those of Wire.
  uint64_t send(const Frame& frame, const at::Tensor& payload);
  void expect(uint32_t slot, const at::Tensor& part);
  void forget(uint32_t slot);
  // Posts the queued sends, if connected. Sealed ones are left to the sender's thread. The caller
  // holds the mutex.
  void post_sends();

  // The sender's loop. `on_failure` must mark the peer as lost.
  void complete_all(const std::function<void(const std::string&)>& on_failure);
  // The receiver's loop. Returns the reason if the connection has failed.
  std::optional<Failure> receive_all(WireListener& listener, const Deliver& deliver);

  // Returns whether the process had said bye.
  bool mark_lost();
  // After a Gloo connection has failed. Process 0 or the control connection is about to say what
  // happened, and may know the cause. Returns whether the loss is still to be reported.
  bool await_explanation();

  // Ends both loops. join() then waits for their threads, and drops the connection.
  void abort();
  void join();

 private:
  WorkHandle receipt(const Frame& frame, at::Tensor& payload);
  WorkHandle post(const at::Tensor& tensor, int tag);
  bool wait_for(const WorkHandle& work);
  bool can_seal() const;
  void post_sealed_piece(std::unique_lock<std::mutex>& lock);
  std::optional<ReceivedFrame> read_plain(const at::Tensor& message, WireListener& listener);
  bool take(const at::Tensor& message, WireListener& listener, const Deliver& deliver);

  // The receiver's thread alone uses these.
  SealedFrameReader sealed_frames_;
  uint64_t num_received_ = 0;
};

}  // namespace millrace
