// What the communicators of one process share in a world of several: the ranks' mailboxes, where
// messages may land, notes, and what is known of the other processes.
#pragma once

#include <atomic>
#include <condition_variable>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/comm/inproc/inproc.h"
#include "millrace/comm/joined/device_transfers.h"
#include "millrace/comm/joined/joined.h"
#include "millrace/comm/joined/peer_progress.h"
#include "millrace/comm/notes.h"

namespace millrace {

// Kinds of messages of this engine, above those of actions.
inline constexpr uint8_t kOrderMessage = 109;    // agrees on a collective on the devices
inline constexpr uint8_t kProgramMessage = 110;  // `stage` is the group's key

// Numbers of notes. Those of barriers count from 0.
inline constexpr int64_t kPlainNote = -1;
inline constexpr int64_t kLeavingNote = -2;    // the sender has called close()
inline constexpr int64_t kDismissedNote = -3;  // from process 0: all have
inline constexpr int64_t kProgressNote = -4;   // for PeerProgress

// Lock order: none is held while another is taken, or while the wire or a mailbox is called, except
// that abort_mutex and then fanout_mutex are held while the wire sends. `devices` delivers under a
// lock of its own.
struct JoinedWorld::State final : public WireListener {
  State(std::unique_ptr<Wire> engine, JoinedOptions own_options, ProcessCounters& own_counters);

  // A message of a rank here for a rank of another process. For a host tensor, returns the number
  // for Wire::wait_sent().
  uint64_t send(int from, int to, const MessageTag& tag, const at::Tensor& tensor);
  uint64_t send_frame(const Envelope& envelope, const at::Tensor& tensor, Frame::Content content);
  uint64_t send_counted(int process, Frame frame, at::Tensor payload);
  void count(int process, const Frame& frame, bool sent);
  void take_message(int from_process, const Frame& frame, at::Tensor payload);
  void deliver(const Envelope& envelope, at::Tensor tensor);
  // A program's message to a rank here may be received straight into `part`, until it is forgotten.
  void land(int to, int from, const MessageTag& tag, const at::Tensor& part);
  void forget_landing(int to, int from, const MessageTag& tag);
  // Runs `wait`, and lists it in waits() meanwhile.
  void run_listed(const RankWait& entry, const std::function<void()>& wait);
  Deadline start_deadline() const;  // of a wait that begins now
  void abort(const Error& cause);
  std::string describe(int process) const;  // "process 2 (ranks 4, 5) on node7"
  int process_of(int rank) const;
  void close(double timeout_s, bool failed);  // the wire and `devices`

  // WireListener
  at::Tensor landing(const Frame& frame) override;
  void on_frame(int from_process, const Frame& frame, at::Tensor payload) override;
  void on_lost(int process, const std::string& why) override;
  void on_silent(int process, const std::string& what) override;
  void on_damaged(int process, const std::string& why) override;

  void send_text(int process, Frame::Kind kind, int64_t number, const std::string& text);
  void send_text_to_all(Frame::Kind kind, int64_t number, const std::string& text);

  // barrier.cc. Every process brings a text to process 0, which answers all with `reply(texts)`;
  // the others return that answer, and process 0 returns an empty text.
  using Reply = std::function<std::string(std::vector<std::string>& texts)>;
  std::string barrier(const std::string& own, double timeout_s, const Reply& reply);
  // The notes of this number: from all others in process 0, else from process 0. By process.
  std::vector<std::string> await_texts(int64_t number, double timeout_s);
  void take_text(int from_process, int64_t number, std::string text);
  void wake_barrier(bool process_0_failed);

  const std::unique_ptr<Wire> wire;
  JoinedOptions options;
  ProcessCounters& counters;
  std::atomic<Sums> sums{Sums::kRankOrder};
  InprocWorld inner;
  std::vector<int> local_ranks;
  NoteQueue notes;
  std::optional<PeerProgress> peer_progress;  // if the timeout follows progress

  std::mutex landings_mutex;
  // To, from, lane, stage, microbatch, tensor.
  using Place = std::tuple<int, int, uint16_t, int, int64_t, int>;
  std::map<Place, at::Tensor> landings;

  std::mutex listed_mutex;
  std::list<std::pair<RankWait, double>> listed_waits;  // with their starts

  std::mutex groups_mutex;
  // By lane, stage, ranks, rank.
  std::map<std::tuple<uint16_t, int, std::vector<int>, int>, int64_t> num_groups;

  // So that an abort cannot overtake a barrier's answer on its way to some of the processes.
  std::mutex fanout_mutex;

  std::mutex barrier_mutex;
  std::condition_variable barrier_changed;
  int64_t next_barrier = 0;
  std::map<int64_t, std::map<int, std::string>> texts;  // by number, by process
  std::set<int> leaving;                                // processes that have called close()
  bool leader_failed = false;                           // no answer of process 0 can follow

  std::vector<std::atomic<double>> last_heard_s;  // by process
  std::vector<std::atomic<bool>> is_peer;         // by process: counted in kMessagePeers
  std::mutex abort_mutex;                         // held until a failure is queued for all
  bool told_cause = false;                        // a failure's own cause was sent to the others
  bool told_loss = false;                         // so was the loss of a peer
  std::atomic<bool> closed{false};

  std::unique_ptr<DeviceTransfers> devices;  // null without a device backend; its threads end first
};

}  // namespace millrace
