#include "millrace/comm/c10d/gloo_wire.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstring>
#include <deque>
#include <future>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <thread>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/comm/c10d/gloo_backend.h"
#include "millrace/comm/c10d/gloo_group.h"
#include "millrace/comm/control/control_frames.h"

namespace millrace {
namespace {

constexpr int kFrameTag = 1;
constexpr int kPayloadTag = 2;
constexpr int kFirstSlotTag = 16;  // payloads of slots have tags of their own from here on
// A payload up to this size travels in one message with its frame, into a buffer that waits for it.
// A larger one is received where it belongs, which is known when the frame is here, and costs a
// round trip more: Gloo sends nothing before the other side has asked for it.
constexpr std::size_t kEagerBytes = 512 << 10;
// After a send has failed, for the other's last words, which come by another connection.
constexpr std::chrono::seconds kLastWords(1);

class GlooWire final : public Wire {
 public:
  GlooWire(std::shared_ptr<ControlPlane> control, double timeout_s)
      : control_(control),
        owned_control_(std::move(control)),
        world_(owned_control_->generation()),
        address_(owned_control_->address()),
        timeout_s_(timeout_s),
        device_(make_gloo_device(address_)) {
    for (int process = 0; process < num_processes(); ++process) {
      peers_.push_back(std::make_unique<Peer>());
    }
  }

  ~GlooWire() override { close(0, true); }

  // Once, before start(). A firewall or a wrong interface shows here.
  void connect_process_0() {
    std::map<int, std::future<GlooPair>> pairs;
    for_each_peer([&](int process, Peer& /*peer*/) {
      if (is_permanent(process)) {
        pairs[process] = begin_pair(process);
      }
    });
    const auto is_lost = [this] { return owned_control_->pending_loss().has_value(); };
    for (auto& [process, pair] : pairs) {
      if (const auto problem = await_pair(pair, peer_at(process), is_lost)) {
        const std::optional<ControlEvent> loss = owned_control_->pending_loss();
        if (loss) {
          throw Error(ErrorCode::kPeerLost,
                      fmt::format("process {} on {} was lost while the processes connected ({})",
                                  loss->process, host_of(loss->process), loss->text));
        }
        throw Error(ErrorCode::kTimeout,
                    fmt::format("process {} on {} {}", process, host_of(process), *problem));
      }
    }
  }

  std::string engine() const override { return "gloo"; }
  int process() const override { return world_.process; }
  int num_processes() const override { return static_cast<int>(world_.hosts.size()); }
  std::string host_of(int process) const override {
    return world_.hosts.at(static_cast<std::size_t>(process));
  }

  void start(WireListener& listener) override {
    listener_ = &listener;
    for_each_peer([&](int process, Peer& /*peer*/) {
      if (is_permanent(process)) {
        start_peer(process);
      }
    });
    owned_control_->listen([this](const ControlEvent& event) { on_event(event); });
  }

  uint64_t send(int process, const Frame& frame, at::Tensor payload) override {
    Peer& peer = peer_at(process);
    if (frame.kind == Frame::Kind::kAbort) {
      stop_connecting();
    }
    if (takes_control_connection(frame, position_of(world_.process), position_of(process))) {
      if (const std::shared_ptr<ControlPlane> control = control_.lock(); control && !closed_) {
        send_control_frame(*control, process, frame, payload);
      }
      if (frame.kind != Frame::Kind::kBye) {  // which ends both connections
        return 0;
      }
    }
    // A process that this one never talked to needs no bye, and hears of a failure from process 0.
    const bool is_last_word = frame.kind == Frame::Kind::kAbort || frame.kind == Frame::Kind::kBye;
    if (!is_last_word && start_peer(process)) {
      if (const std::shared_ptr<ControlPlane> control = control_.lock()) {
        control->request_connection(process);
      }
    }
    const bool eager = frame.bytes <= kEagerBytes;
    Unposted unposted{
        at::empty({static_cast<int64_t>(kFrameHeaderBytes + (eager ? frame.bytes : 0))}, at::kByte),
        eager ? at::Tensor() : payload, payload_tag(frame)};
    auto* bytes = static_cast<std::byte*>(unposted.message.data_ptr());
    if (eager && frame.bytes > 0) {
      const void* from = frame.is_inline() ? frame.inlined.data() : payload.data_ptr();
      std::memcpy(bytes + kFrameHeaderBytes, from, frame.bytes);
    }
    const std::lock_guard lock(peer.mutex);
    if (!peer.is_open()) {
      return peer.num_queued;  // never sent
    }
    std::memcpy(bytes, &frame, kFrameHeaderBytes);
    std::memcpy(bytes + offsetof(Frame, sequence), &peer.num_queued, sizeof(peer.num_queued));
    peer.unposted.push_back(std::move(unposted));
    post_sends(peer);
    return peer.num_queued++;
  }

  // Saves a large payload the round trip behind its frame.
  void expect(int process, uint32_t slot, const at::Tensor& part) override {
    if (part.nbytes() <= kEagerBytes) {
      return;
    }
    Peer& peer = peer_at(process);
    std::vector<at::Tensor> tensors = {part};
    const std::lock_guard lock(peer.mutex);
    if (peer.begun.erase(slot) > 0 || !peer.is_open() || !peer.is_connected()) {
      return;  // its frame was here first, or nothing can be asked for
    }
    try {
      peer.expected[slot] = {part,
                             peer.pair.incoming->recv(tensors, peer.pair.other, slot_tag(slot))};
    } catch (const std::exception&) {
      peer.expected.erase(slot);  // a lost connection, which the receiving thread tells of
    }
  }

  void forget(int process, uint32_t slot) override {
    Peer& peer = peer_at(process);
    const std::lock_guard lock(peer.mutex);
    peer.begun.erase(slot);
  }

  bool wait_sent(int process, uint64_t number, double timeout_s) override {
    Peer& peer = peer_at(process);
    std::unique_lock lock(peer.mutex);
    peer.changed.wait_for(lock, std::chrono::duration<double>(timeout_s),
                          [&] { return peer.num_sent > number || !peer.is_open(); });
    return peer.num_sent > number;
  }

  ConnectBackend backend() const override {
    return [device = device_, control = control_,
            generation = world_.number](const BackendPlace& place) {
      return connect_gloo_backend(
          device, group_store(control, generation, place.name, place.timeout_s), place);
    };
  }

  void close(double timeout_s, bool failed) override {
    if (owned_control_ == nullptr) {
      return;
    }
    if (listener_ != nullptr && !failed) {
      exchange_byes(timeout_s);
    }
    closed_ = true;
    owned_control_->flush(std::chrono::duration<double>(kLastWords).count());
    owned_control_->listen({});
    for_each_peer([&](int /*process*/, Peer& peer) {
      const std::lock_guard lock(peer.mutex);
      peer.closing = true;
      if (peer.receiving) {
        peer.receiving->abort();
      }
      for (Pending& each : peer.pending) {
        each.abort();
      }
      peer.completing.abort();
      peer.changed.notify_all();
    });
    stop_connecting();
    for_each_peer([&](int /*process*/, Peer& peer) {
      for (std::thread* thread : {&peer.sender, &peer.receiver}) {  // the first starts the second
        if (thread->joinable()) {
          thread->join();
        }
      }
      const std::lock_guard lock(peer.mutex);
      peer.receiving.reset();
      peer.pending.clear();
      peer.expected.clear();
      peer.pair = {};
    });
    owned_control_.reset();
  }

 private:
  using WorkHandle = c10::intrusive_ptr<c10d::Work>;

  struct Unposted {
    at::Tensor message;
    at::Tensor payload;  // not defined if it is part of the message
    int payload_tag = 0;
  };

  struct Pending {
    WorkHandle header;
    WorkHandle payload;
    void abort() const {
      for (const WorkHandle& work : {header, payload}) {
        if (work) {
          work->abort();
        }
      }
    }
  };

  struct Expected {
    at::Tensor part;
    WorkHandle work;
  };

  struct Peer {
    std::mutex mutex;
    std::condition_variable changed;
    std::atomic<bool> started{false};  // its sender's thread was started
    GlooPair pair;
    std::deque<Unposted> unposted;          // waiting for the connection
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
  };

  template <typename Visit>
  void for_each_peer(const Visit& visit) {
    for (int process = 0; process < num_processes(); ++process) {
      if (process != world_.process) {
        visit(process, peer_at(process));
      }
    }
  }

  Peer& peer_at(int process) { return *peers_.at(static_cast<std::size_t>(process)); }
  bool has_control_connection(int process) const { return process == 0 || world_.process == 0; }
  // For kDirectProcesses. The last process follows process 0, because a ring connects them anyway.
  int position_of(int process) const {
    return process == 0 ? 0 : process % (num_processes() - 1) + 1;
  }
  bool is_permanent(int process) const {
    return has_control_connection(process) &&
           std::max(position_of(process), position_of(world_.process)) < kDirectProcesses;
  }

  void exchange_byes(double timeout_s) {
    const double deadline_s = monotonic_s() + timeout_s;
    for_each_peer([&](int process, Peer&) {
      Frame bye;
      bye.kind = Frame::Kind::kBye;
      send(process, bye, {});
    });
    for_each_peer([&](int process, Peer& peer) {
      std::unique_lock lock(peer.mutex);
      const double left_s = std::max(0.0, deadline_s - monotonic_s());
      peer.changed.wait_for(lock, std::chrono::duration<double>(left_s), [&] {
        const bool tensors_done =
            !peer.is_connected() || (peer.heard_bye && peer.num_sent == peer.num_queued);
        return peer.lost ||
               (tensors_done && (peer.heard_control_bye || !has_control_connection(process)));
      });
    });
  }

  std::future<GlooPair> begin_pair(int process) {
    const std::string name = fmt::format("pair {} {}", std::min(process, world_.process),
                                         std::max(process, world_.process));
    return connect_gloo_pair(device_, group_store(control_, world_.number, name, timeout_s_),
                             process < world_.process ? 1 : 0);
  }

  // Returns what went wrong, if anything, as WireListener::on_silent() takes it. Counts its waits
  // and not the clock, so that a pause of this process is no timeout.
  template <typename GiveUp>
  std::optional<std::string> await_pair(std::future<GlooPair>& future, Peer& peer,
                                        const GiveUp& give_up) {
    constexpr std::chrono::duration<double> kSlice(0.02);
    std::string problem = fmt::format("no connection within {:g} s", timeout_s_);
    try {
      for (int64_t slices = 0; static_cast<double>(slices) * kSlice.count() < timeout_s_;
           ++slices) {
        if (future.wait_for(kSlice) == std::future_status::ready) {
          GlooPair pair = future.get();
          const std::lock_guard lock(peer.mutex);
          peer.pair = std::move(pair);
          return std::nullopt;
        }
        if (give_up()) {
          break;
        }
      }
    } catch (const std::exception& error) {
      problem = first_line_of(error);
    }
    return fmt::format(
        "cannot be reached from process {} at {} ({}); check firewalls, and "
        "GLOO_SOCKET_IFNAME on both hosts",
        world_.process, address_, problem);
  }

  // After a failure nobody waits for a connection or a key any more.
  void stop_connecting() {
    if (const std::shared_ptr<ControlPlane> control = control_.lock();
        !stopped_.exchange(true) && control) {
      control->cancel_requests(world_.number);
    }
  }

  // Whether this call started the threads for that process.
  bool start_peer(int process) {
    Peer& peer = peer_at(process);
    if (peer.started) {
      return false;
    }
    const std::lock_guard lock(peer.mutex);
    if (peer.started || peer.closing) {
      return false;
    }
    peer.sender = std::thread([this, process] { run_peer(process); });
    peer.started = true;
    return true;
  }

  void run_peer(int process) {
    unpin_thread();  // a rank's first message may have started it
    Peer& peer = peer_at(process);
    if (!is_permanent(process)) {
      std::future<GlooPair> pair = begin_pair(process);
      if (const auto problem = await_pair(pair, peer, [this] { return stopped_.load(); })) {
        if (await_explanation(peer) && !stopped_) {
          listener_->on_silent(process, *problem);
        }
        return;
      }
    }
    {
      const std::lock_guard lock(peer.mutex);
      if (peer.closing) {
        return;
      }
      post_sends(peer);
      peer.receiver = std::thread([this, process] { receive_all(process); });
    }
    complete_all(process);
  }

  void on_event(const ControlEvent& event) {
    Peer& peer = peer_at(event.process);
    switch (event.kind) {
      case ControlEvent::Kind::kConnect:
        start_peer(event.process);
        break;
      case ControlEvent::Kind::kData:
        take_control_data(event.process, peer, event.text);
        break;
      case ControlEvent::Kind::kLeft:  // after its last words, which took the same connection
        if (!mark_lost(peer)) {
          listener_->on_lost(event.process, event.text);
        }
        break;
      case ControlEvent::Kind::kSilent:
        listener_->on_silent(event.process, event.text);
        mark_lost(peer);
        break;
    }
  }

  void take_control_data(int process, Peer& peer, const std::string& chunk) {
    try {
      auto received = peer.control_frames.read(chunk, *listener_);
      if (received && received->frame.kind == Frame::Kind::kBye) {
        const std::lock_guard lock(peer.mutex);
        peer.heard_control_bye = true;
        peer.changed.notify_all();
      } else if (received) {
        deliver(process, received->frame, std::move(received->payload));
      }
    } catch (const std::exception& error) {
      listener_->on_lost(process, first_line_of(error));
    }
  }

  void deliver(int process, const Frame& frame, at::Tensor payload) {
    listener_->on_frame(process, frame, std::move(payload));
    if (frame.kind == Frame::Kind::kAbort) {
      stop_connecting();
    }
  }

  static int slot_tag(uint32_t slot) { return kFirstSlotTag + static_cast<int>(slot); }
  static int payload_tag(const Frame& frame) {
    return frame.slot == 0 ? kPayloadTag : slot_tag(frame.slot);
  }

  // The receipt of a large payload: the one that was asked for already, else into `payload`.
  static WorkHandle receipt(Peer& peer, const Frame& frame, at::Tensor& payload) {
    if (frame.slot != 0) {
      const std::lock_guard lock(peer.mutex);
      const auto found = peer.expected.find(frame.slot);
      if (found != peer.expected.end()) {
        payload = found->second.part;
        WorkHandle work = std::move(found->second.work);
        peer.expected.erase(found);
        return work;
      }
      peer.begun.insert(frame.slot);
    }
    return post(peer, payload, payload_tag(frame));
  }

  // Needs peer.mutex.
  static void post_sends(Peer& peer) {
    if (!peer.is_connected()) {
      return;
    }
    const auto send_bytes = [&](const at::Tensor& tensor, int tag) {
      std::vector<at::Tensor> tensors = {tensor};
      return peer.pair.outgoing->send(tensors, peer.pair.other, tag);
    };
    try {
      for (const Unposted& each : peer.unposted) {
        Pending pending;
        pending.header = send_bytes(each.message, kFrameTag);
        if (each.payload.defined()) {
          pending.payload = send_bytes(each.payload, each.payload_tag);
        }
        peer.pending.push_back(std::move(pending));
      }
    } catch (const std::exception& error) {
      peer.send_failure = first_line_of(error);
    }
    peer.unposted.clear();
    peer.changed.notify_all();
  }

  // Asks for the next message of `tag`: at most the tensor's size. Null when closing.
  static WorkHandle post(Peer& peer, const at::Tensor& tensor, int tag) {
    std::vector<at::Tensor> tensors = {tensor};
    const std::lock_guard lock(peer.mutex);
    return peer.closing ? WorkHandle() : peer.pair.incoming->recv(tensors, peer.pair.other, tag);
  }

  // Blocks until a message that was asked for is here. False when closing; throws when the other
  // is lost.
  bool wait_for(Peer& peer, const WorkHandle& work) {
    {
      const std::lock_guard lock(peer.mutex);
      if (peer.closing || !work) {
        return false;
      }
      peer.receiving = work;
    }
    const bool received = work->wait(kGlooForever);
    const std::lock_guard lock(peer.mutex);
    peer.receiving.reset();
    return received && !peer.closing;
  }

  void receive_all(int process) {
    Peer& peer = peer_at(process);
    // Two, so that one waits for the next message while the last one is looked at.
    std::array<at::Tensor, 2> buffers;
    std::array<WorkHandle, 2> works;
    std::optional<std::string> failure;
    try {
      for (std::size_t i = 0; i < 2; ++i) {
        buffers[i] = at::empty({static_cast<int64_t>(kFrameHeaderBytes + kEagerBytes)}, at::kByte);
        works[i] = post(peer, buffers[i], kFrameTag);
      }
      for (uint64_t next = 0; wait_for(peer, works[next % 2]); ++next) {
        const auto* bytes = static_cast<const std::byte*>(buffers[next % 2].data_ptr());
        if (!take(process, peer, bytes, next)) {
          return;
        }
        try {
          works[next % 2] = post(peer, buffers[next % 2], kFrameTag);
        } catch (const std::exception& error) {
          // The other buffer may hold last words still.
          works[next % 2].reset();
          failure = first_line_of(error);
        }
      }
    } catch (const std::exception& error) {
      failure = first_line_of(error);
    }
    if (failure) {
      lose(process, peer, *failure);
    }
  }

  // One message, the `number`th. False after the last one.
  bool take(int process, Peer& peer, const std::byte* bytes, uint64_t number) {
    const Frame frame = parse_frame({bytes, kFrameHeaderBytes + kEagerBytes});
    MILLRACE_CHECK(frame.sequence == number, fmt::format("frame {} of process {}, expected {}",
                                                         frame.sequence, process, number));
    if (frame.kind == Frame::Kind::kBye) {
      const std::lock_guard lock(peer.mutex);
      peer.heard_bye = true;
      peer.changed.notify_all();
      return false;
    }
    at::Tensor payload;
    if (!frame.is_inline()) {
      payload = listener_->landing(frame);
      if (frame.bytes <= kEagerBytes) {
        std::memcpy(payload.data_ptr(), bytes + kFrameHeaderBytes, frame.bytes);
      } else if (!wait_for(peer, receipt(peer, frame, payload))) {
        return false;
      }
    }
    deliver(process, frame, std::move(payload));
    return true;
  }

  void complete_all(int process) {
    Peer& peer = peer_at(process);
    std::unique_lock lock(peer.mutex);
    while (true) {
      peer.changed.wait(lock, [&] {
        return !peer.pending.empty() || peer.send_failure || peer.closing || peer.lost;
      });
      if (peer.closing || peer.lost) {
        peer.pending.clear();
        return;
      }
      if (peer.send_failure) {
        const std::string why = *peer.send_failure;
        peer.changed.wait_for(lock, kLastWords,
                              [&] { return peer.heard_bye || peer.closing || peer.lost; });
        lock.unlock();
        lose(process, peer, why);
        lock.lock();
        continue;
      }
      peer.completing = std::move(peer.pending.front());
      peer.pending.pop_front();
      const Pending current = peer.completing;
      lock.unlock();
      bool done = false;
      try {
        done = (!current.header || current.header->wait(kGlooForever)) &&
               (!current.payload || current.payload->wait(kGlooForever));
      } catch (const std::exception& error) {
        const std::lock_guard failing(peer.mutex);
        peer.send_failure = first_line_of(error);
      }
      lock.lock();
      peer.completing = {};
      if (done) {
        ++peer.num_sent;
        peer.changed.notify_all();
      }
    }
  }

  // Returns whether the process had said bye.
  static bool mark_lost(Peer& peer) {
    const std::lock_guard lock(peer.mutex);
    peer.lost = true;
    peer.changed.notify_all();
    return peer.has_left();
  }

  // After a Gloo connection has failed. Process 0 or the control connection is about to say what
  // happened, and may know the cause. Returns whether the loss is still to be reported.
  static bool await_explanation(Peer& peer) {
    std::unique_lock lock(peer.mutex);
    if (peer.closing || std::exchange(peer.lost, true)) {
      return false;
    }
    peer.changed.notify_all();
    return !peer.changed.wait_for(lock, kLastWords,
                                  [&] { return peer.has_left() || peer.closing; });
  }

  void lose(int process, Peer& peer, const std::string& why) {
    if (await_explanation(peer)) {
      listener_->on_lost(process, why);
    }
  }

  const std::weak_ptr<ControlPlane> control_;    // for any thread
  std::shared_ptr<ControlPlane> owned_control_;  // until close()
  const WorldGeneration world_;
  const std::string address_;
  const double timeout_s_;
  const GlooDevice device_;
  std::vector<std::unique_ptr<Peer>> peers_;
  WireListener* listener_ = nullptr;
  std::atomic<bool> stopped_{false};  // see stop_connecting()
  std::atomic<bool> closed_{false};
};

}  // namespace

std::unique_ptr<Wire> join_gloo(std::shared_ptr<ControlPlane> control, double timeout_s) {
  auto wire = std::make_unique<GlooWire>(std::move(control), timeout_s);
  wire->connect_process_0();
  return wire;
}

}  // namespace millrace
