#include "millrace/comm/c10d/gloo_wire.h"

#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <future>
#include <map>
#include <mutex>
#include <optional>
#include <thread>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/comm/c10d/gloo_backend.h"
#include "millrace/comm/c10d/gloo_group.h"
#include "millrace/comm/c10d/gloo_peer.h"
#include "millrace/comm/control/control_frames.h"

namespace millrace {
namespace {

// Nothing if all processes are on one host, or if the user trusts the network.
std::optional<PairSealing> sealing_of(const ControlPlane& control) {
  const WorldGeneration world = control.generation();
  const std::string& host = world.hosts.at(static_cast<std::size_t>(world.process));
  const bool is_one_host = is_loopback(control.address()) &&
                           std::ranges::count(world.hosts, host) == std::ssize(world.hosts);
  if (is_one_host || !control.tensor_secret()) {
    return std::nullopt;
  }
  return PairSealing{*control.tensor_secret(), host + " " + control.address()};
}

class GlooWire final : public Wire {
 public:
  GlooWire(std::shared_ptr<ControlPlane> control, double timeout_s, bool beside_nccl)
      : control_(control),
        owned_control_(std::move(control)),
        world_(owned_control_->generation()),
        address_(owned_control_->address()),
        timeout_s_(timeout_s),
        sealing_(sealing_of(*owned_control_)),
        has_collectives_(!sealing_ || beside_nccl),
        device_(std::make_shared<GlooEndpoint>(address_)) {
    for (int process = 0; process < num_processes(); ++process) {
      peers_.push_back(std::make_unique<GlooPeer>());
    }
  }

  ~GlooWire() override { close(0, true); }

  // Once, before start(). A firewall or a wrong interface shows here.
  void connect_process_0() {
    std::map<int, std::future<GlooPair>> pairs;
    for_each_peer([&](int process, GlooPeer& /*peer*/) {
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
    device_->on_damage([this](const std::string& why) { listener_->on_damaged(process(), why); });
    for_each_peer([&](int process, GlooPeer& /*peer*/) {
      if (is_permanent(process)) {
        start_peer(process);
      }
    });
    owned_control_->listen([this](const ControlEvent& event) { on_event(event); });
  }

  uint64_t send(int process, const Frame& frame, at::Tensor payload) override {
    GlooPeer& peer = peer_at(process);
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
    return peer.send(frame, payload);
  }

  // Saves a large payload the round trip behind its frame.
  void expect(int process, uint32_t slot, const at::Tensor& part) override {
    peer_at(process).expect(slot, part);
  }

  void forget(int process, uint32_t slot) override { peer_at(process).forget(slot); }

  bool wait_sent(int process, uint64_t number, double timeout_s) override {
    GlooPeer& peer = peer_at(process);
    std::unique_lock lock(peer.mutex);
    peer.changed.wait_for(lock, std::chrono::duration<double>(timeout_s),
                          [&] { return peer.num_sent > number || !peer.is_open(); });
    return peer.num_sent > number;
  }

  bool offers_native() const override { return has_collectives_; }

  std::unique_ptr<NativeReduction> native(const std::vector<int>& /*processes*/,
                                          const std::string& /*name*/,
                                          double /*timeout_s*/) override {
    throw Error(ErrorCode::kUnsupported,
                "Gloo's own all-reduce cannot be encrypted between hosts; choose another, or set "
                "parallel.encrypt = false on a network that you trust")
        .at_key("parallel.collective");
  }

  ConnectBackend backend() const override {
    if (!has_collectives_) {
      return {};
    }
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
    device_->close();
    owned_control_->flush(std::chrono::duration<double>(GlooPeer::kLastWords).count());
    owned_control_->listen({});
    for_each_peer([&](int /*process*/, GlooPeer& peer) { peer.abort(); });
    stop_connecting();
    for_each_peer([&](int /*process*/, GlooPeer& peer) { peer.join(); });
    owned_control_.reset();
  }

 private:
  template <typename Visit>
  void for_each_peer(const Visit& visit) {
    for (int process = 0; process < num_processes(); ++process) {
      if (process != world_.process) {
        visit(process, peer_at(process));
      }
    }
  }

  GlooPeer& peer_at(int process) { return *peers_.at(static_cast<std::size_t>(process)); }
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
    for_each_peer([&](int process, GlooPeer&) {
      Frame bye;
      bye.kind = Frame::Kind::kBye;
      send(process, bye, {});
    });
    for_each_peer([&](int process, GlooPeer& peer) {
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
                             process < world_.process ? 1 : 0, sealing_);
  }

  // Returns what went wrong, if anything, as WireListener::on_silent() takes it. Counts its waits
  // and not the clock, so that a pause of this process is no timeout.
  template <typename GiveUp>
  std::optional<std::string> await_pair(std::future<GlooPair>& future, GlooPeer& peer,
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
    GlooPeer& peer = peer_at(process);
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
    GlooPeer& peer = peer_at(process);
    if (!is_permanent(process)) {
      std::future<GlooPair> pair = begin_pair(process);
      if (const auto problem = await_pair(pair, peer, [this] { return stopped_.load(); })) {
        if (peer.await_explanation() && !stopped_) {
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
      peer.post_sends();
      peer.receiver = std::thread([this, process] { receive_from(process); });
    }
    peer.complete_all([&](const std::string& why) { lose(process, peer, why); });
  }

  void receive_from(int process) {
    GlooPeer& peer = peer_at(process);
    const auto failure = peer.receive_all(*listener_, [&](const Frame& frame, at::Tensor payload) {
      deliver(process, frame, std::move(payload));
    });
    if (failure && failure->is_damage) {
      peer.mark_lost();
      listener_->on_damaged(world_.process, failure->why);
    } else if (failure) {
      lose(process, peer, failure->why);
    }
  }

  void on_event(const ControlEvent& event) {
    GlooPeer& peer = peer_at(event.process);
    switch (event.kind) {
      case ControlEvent::Kind::kConnect:
        start_peer(event.process);
        break;
      case ControlEvent::Kind::kData:
        take_control_data(event.process, peer, event.text);
        break;
      case ControlEvent::Kind::kLeft:  // after its last words, which took the same connection
        if (!peer.mark_lost()) {
          listener_->on_lost(event.process, event.text);
        }
        break;
      case ControlEvent::Kind::kSilent:
        listener_->on_silent(event.process, event.text);
        peer.mark_lost();
        break;
    }
  }

  void take_control_data(int process, GlooPeer& peer, const std::string& chunk) {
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

  void lose(int process, GlooPeer& peer, const std::string& why) {
    if (peer.await_explanation()) {
      listener_->on_lost(process, why);
    }
  }

  const std::weak_ptr<ControlPlane> control_;    // for any thread
  std::shared_ptr<ControlPlane> owned_control_;  // until close()
  const WorldGeneration world_;
  const std::string address_;
  const double timeout_s_;
  const std::optional<PairSealing> sealing_;
  const bool has_collectives_;
  const GlooDevice device_;
  std::vector<std::unique_ptr<GlooPeer>> peers_;
  WireListener* listener_ = nullptr;
  std::atomic<bool> stopped_{false};  // see stop_connecting()
  std::atomic<bool> closed_{false};
};

}  // namespace

std::unique_ptr<Wire> join_gloo(std::shared_ptr<ControlPlane> control, double timeout_s,
                                bool beside_nccl) {
  auto wire = std::make_unique<GlooWire>(std::move(control), timeout_s, beside_nccl);
  wire->connect_process_0();
  return wire;
}

}  // namespace millrace
