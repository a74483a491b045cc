#include "millrace/comm/control/control_plane.h"

#include <fmt/format.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <numeric>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/comm/control/interrupts.h"

namespace millrace {
namespace {

// How long process 0 waits for a live process to regroup, unless the timeout is longer. Its ranks
// may have to finish a computation first.
constexpr double kLeastRegroupS = 60;
// After so long without a heartbeat, a member counts as silent. Ctrl-C gives it up only after a
// longer time, because a script may need it to save.
constexpr double kLeastSilenceS = 2;
constexpr double kInterruptedSilenceS = 8;
// The limit of waits that heartbeats end much earlier if the other side is lost.
constexpr std::chrono::hours kWhileAlive(24);

// A heartbeat waits for at most one chunk, and a connection's turn ends after so many.
constexpr std::size_t kDataChunkBytes = 64 << 10;
constexpr int kChunksPerTurn = 16;

std::chrono::duration<double> capped_wait(double seconds) {
  return std::min<std::chrono::duration<double>>(std::chrono::duration<double>(seconds),
                                                 kWhileAlive);
}

}  // namespace

ControlPlane::ControlPlane(Rendezvous meeting, double timeout_s)
    : tensor_secret_(std::move(meeting.tensor_secret)),
      member_(meeting.process),
      hosts_(std::move(meeting.hosts)),
      address_(std::move(meeting.address)),
      clock_(static_cast<int>(hosts_.size()), timeout_s, monotonic_s()),
      wake_fd_(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
  for (auto& [member, connection] : meeting.connections) {
    connection.socket().survive_outage(timeout_s);
    peers_[member].connection = std::move(connection);
  }
  std::vector<int> members(hosts_.size());
  std::iota(members.begin(), members.end(), 0);
  begin_generation(0, std::move(members), "");
  thread_ = std::thread([this] { serve(); });
}

ControlPlane::~ControlPlane() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  ::eventfd_write(wake_fd_, 1);
  thread_.join();
  ::close(wake_fd_);
}

WorldGeneration ControlPlane::generation() const {
  const std::lock_guard lock(mutex_);
  return generation_;
}

std::string ControlPlane::address() const {
  const std::lock_guard lock(mutex_);
  return address_;
}

int ControlPlane::num_members() const {
  const std::lock_guard lock(mutex_);
  return static_cast<int>(hosts_.size());
}

void ControlPlane::set_patience(int member, double seconds) {
  const std::lock_guard lock(mutex_);
  if (const auto found = peers_.find(member); found != peers_.end()) {
    found->second.patience_s = seconds;
    found->second.connection.socket().survive_outage(silence_limit_s(member));
  }
}

double ControlPlane::silence_s(int member) const {
  const std::lock_guard lock(mutex_);
  return peers_.contains(member) && peers_.at(member).fate.empty() ? clock_.silence_s(member) : 0;
}

void ControlPlane::dismiss(int member, const std::string& reason) {
  const std::lock_guard lock(mutex_);
  if (peers_.contains(member) && peers_.at(member).fate.empty()) {
    exclude(member, reason, reason);
    ::eventfd_write(wake_fd_, 1);
  }
}

bool ControlPlane::awaits_silent_member() const {
  const std::lock_guard lock(mutex_);
  return std::ranges::any_of(peers_, [this](const auto& each) {
    const auto& [member, peer] = each;
    return peer.fate.empty() && peer.patience_s > 0 && clock_.silence_s(member) > kLeastSilenceS;
  });
}

void ControlPlane::listen(std::function<void(const ControlEvent&)> listener) {
  {
    const std::lock_guard lock(listener_mutex_);
    listener_ = std::move(listener);
  }
  deliver_events();
}

std::optional<ControlEvent> ControlPlane::pending_loss() const {
  const std::lock_guard lock(mutex_);
  const auto found = std::ranges::find_if(events_, [](const ControlEvent& each) {
    return each.kind == ControlEvent::Kind::kLeft || each.kind == ControlEvent::Kind::kSilent;
  });
  return found == events_.end() ? std::nullopt : std::optional(*found);
}

void ControlPlane::request_connection(int process) {
  const std::lock_guard lock(mutex_);
  const int member = generation_.members.at(static_cast<std::size_t>(process));
  peers_.at(leads() ? member : 0)
      .connection.send({ControlMessage::Kind::kConnect, generation_.number,
                        static_cast<uint32_t>(leads() ? 0 : process)});
}

void ControlPlane::send(int process, std::string header, std::string_view body,
                        std::shared_ptr<const void> owner) {
  const std::lock_guard lock(mutex_);
  Peer& peer = peers_.at(generation_.members.at(static_cast<std::size_t>(process)));
  peer.queued.push_back({std::move(header), body, std::move(owner)});
  send_queued(peer);
  if (!peer.queued.empty() || peer.connection.has_unsent()) {
    ::eventfd_write(wake_fd_, 1);
  }
}

void ControlPlane::flush(double timeout_s) {
  std::unique_lock lock(mutex_);
  changed_.wait_for(lock, capped_wait(timeout_s), [this] {
    return std::ranges::all_of(peers_, [](const auto& each) {
      return each.second.queued.empty() && !each.second.connection.has_unsent();
    });
  });
}

void ControlPlane::send_queued(Peer& peer) {
  if (!peer.connection.is_open()) {
    peer.queued.clear();
  }
  for (int i = 0; i < kChunksPerTurn && !peer.queued.empty() && !peer.connection.has_unsent();
       ++i) {
    QueuedData& next = peer.queued.front();
    ControlMessage message{ControlMessage::Kind::kData, generation_.number};
    if (next.header.empty()) {
      message.texts.emplace_back(next.body.substr(0, kDataChunkBytes));
      next.body.remove_prefix(message.texts.front().size());
    } else {
      message.texts.push_back(std::exchange(next.header, {}));
    }
    peer.connection.send(message);
    if (next.body.empty()) {
      peer.queued.pop_front();
    }
  }
}

std::string ControlPlane::request(uint32_t generation, std::vector<std::string> texts,
                                  double timeout_s) {
  std::unique_lock lock(mutex_);
  const auto is_over = [&] {
    return generation != generation_.number || cancelled_ ||
           (!leads() && !peers_.at(0).fate.empty());
  };
  const ControlMessage message{ControlMessage::Kind::kRequest, generation, num_requests_++,
                               std::move(texts)};
  if (!is_over()) {
    if (leads()) {
      answer(0, message);
    } else {
      peers_.at(0).connection.send(message);
    }
  }
  changed_.wait_for(lock, capped_wait(timeout_s),
                    [&] { return replies_.contains(message.number) || is_over(); });
  if (auto reply = replies_.extract(message.number)) {
    return std::move(reply.mapped());
  }
  if (is_over()) {
    throw Error(ErrorCode::kPeerLost, "a process failed or was lost");
  }
  throw Error(ErrorCode::kTimeout, fmt::format("waited {:g} s for key {} of another process",
                                               timeout_s, in_quotes(message.texts.at(1))));
}

void ControlPlane::cancel_requests(uint32_t generation) {
  const std::lock_guard lock(mutex_);
  cancelled_ = cancelled_ || generation == generation_.number;
  changed_.notify_all();
}

bool ControlPlane::regroup() {
  std::unique_lock lock(mutex_);
  if (leads()) {
    choose_survivors(lock);
    return true;
  }
  const uint32_t failed = generation_.number;
  const Peer& leader = peers_.at(0);
  send_to_all(ControlMessage::Kind::kReady);
  changed_.wait_for(lock, kWhileAlive,
                    [&] { return generation_.number != failed || !leader.fate.empty(); });
  if (!exclusion_.empty()) {
    throw Error(
        ErrorCode::kPeerLost,
        fmt::format("process {} was excluded from the run because it {}", member_, exclusion_));
  }
  return generation_.number != failed && leader.fate.empty();
}

void ControlPlane::choose_survivors(std::unique_lock<std::mutex>& lock) {
  send_to_all(ControlMessage::Kind::kProbe);
  const auto patience_s = [this](int member) {
    return std::max(silence_limit_s(member), kLeastRegroupS);
  };
  // Counts its waits and not the clock, so that a pause of this process excludes nobody.
  constexpr std::chrono::seconds kSlice(1);
  std::chrono::duration<double> waited(0);
  const auto is_settled = [&](const auto& each) {
    const auto& [member, peer] = each;
    return peer.left || !peer.fate.empty() || waited >= capped_wait(patience_s(member));
  };
  const auto all_settled = [&] { return std::ranges::all_of(peers_, is_settled); };
  while (!changed_.wait_for(lock, kSlice, all_settled)) {
    waited += kSlice;
  }
  std::vector<int> members = {0};
  for (const auto& [member, peer] : peers_) {
    if (peer.fate.empty() && !peer.left) {
      exclude(member, "hung", fmt::format("did not regroup within {:g} s", patience_s(member)));
    }
    if (peer.fate.empty()) {
      members.push_back(member);
    } else {
      losses_.push_back(fmt::format("process {} on {} {}", member,
                                    hosts_[static_cast<std::size_t>(member)], peer.fate));
    }
  }
  std::erase_if(peers_, [](const auto& each) { return !each.second.fate.empty(); });
  const std::string cause =
      losses_.empty() ? "a transient fault: all processes answered" : join(losses_, ", ");
  ControlMessage message{ControlMessage::Kind::kRegrouped, generation_.number + 1, 0, {cause}};
  for (const int member : members) {
    message.texts.push_back(std::to_string(member));
  }
  for (auto& [member, peer] : peers_) {
    peer.connection.send(message);
  }
  begin_generation(message.generation, std::move(members), cause);
}

bool ControlPlane::commit() {
  std::unique_lock lock(mutex_);
  const auto any_left = [&] {
    return std::ranges::any_of(
        peers_, [](const auto& each) { return each.second.left || !each.second.fate.empty(); });
  };
  if (!leads()) {
    send_to_all(ControlMessage::Kind::kJoined);
    changed_.wait_for(lock, kWhileAlive, [&] { return committed_ || any_left(); });
    return committed_;
  }
  const auto all_joined = [&] {
    return std::ranges::all_of(peers_, [](const auto& each) { return each.second.joined; });
  };
  changed_.wait_for(lock, kWhileAlive, [&] { return all_joined() || any_left(); });
  committed_ = all_joined() && !any_left();
  if (committed_) {
    send_to_all(ControlMessage::Kind::kCommit);
    losses_.clear();
  }
  return committed_;
}

void ControlPlane::admit(Rendezvous meeting) {
  const std::lock_guard lock(mutex_);
  if (is_loopback(address_)) {  // all members so far were on this host
    address_ = meeting.address;
  }
  for (auto& [process, connection] : meeting.connections) {
    Peer& peer = peers_[static_cast<int>(hosts_.size())];
    connection.socket().survive_outage(clock_.timeout_s());
    peer.connection = std::move(connection);
    peer.left = true;
    hosts_.push_back(meeting.hosts.at(static_cast<std::size_t>(process)));
    clock_.add_process();
  }
  ControlMessage message{ControlMessage::Kind::kAdmitted, generation_.number, 0, {address_}};
  message.texts.insert(message.texts.end(), hosts_.begin(), hosts_.end());
  for (auto& [member, peer] : peers_) {
    message.number = static_cast<uint32_t>(member);
    peer.connection.send(message);
  }
  ::eventfd_write(wake_fd_, 1);
}

bool ControlPlane::await_admission() {
  std::unique_lock lock(mutex_);
  const Peer& leader = peers_.at(0);
  changed_.wait_for(lock, kWhileAlive,
                    [&] { return generation_.number != 0 || !leader.fate.empty(); });
  return generation_.number != 0 && leader.fate.empty();
}

void ControlPlane::begin_generation(uint32_t number, std::vector<int> members, std::string cause) {
  generation_ = {number, 0, std::move(members), {}, std::move(cause)};
  generation_.process = process_of(member_);
  for (const int member : generation_.members) {
    generation_.hosts.push_back(hosts_.at(static_cast<std::size_t>(member)));
  }
  for (auto& [member, peer] : peers_) {
    peer.left = false;
    peer.joined = false;
    peer.queued.clear();
  }
  events_.clear();
  store_ = {};
  replies_.clear();
  cancelled_ = false;
  committed_ = false;
  changed_.notify_all();
}

int ControlPlane::process_of(int member) const {
  const auto found = std::ranges::find(generation_.members, member);
  MILLRACE_CHECK(found != generation_.members.end());
  return static_cast<int>(found - generation_.members.begin());
}

void ControlPlane::send_to_all(ControlMessage::Kind kind) {
  for (auto& [member, peer] : peers_) {
    peer.connection.send({kind, generation_.number});
  }
}

void ControlPlane::serve() {
  std::unique_lock lock(mutex_);
  while (!stopping_) {
    std::vector<pollfd> descriptors = {{wake_fd_, POLLIN, 0}};
    std::vector<int> members;
    bool has_work = false;
    for (const auto& [member, peer] : peers_) {
      descriptors.push_back(peer.connection.descriptor());
      members.push_back(member);
      has_work |= peer.has_more || (!peer.queued.empty() && !peer.connection.has_unsent());
    }
    const double until_s = has_work ? 0 : clock_.next_beat_s();
    lock.unlock();
    deliver_events();
    await_descriptors(descriptors, until_s - monotonic_s());
    if (eventfd_t count = 0; descriptors.front().revents != 0) {
      ::eventfd_read(wake_fd_, &count);
    }
    lock.lock();
    const bool beat = clock_.tick(monotonic_s());
    if (beat) {
      send_to_all(ControlMessage::Kind::kHeartbeat);
    }
    for (std::size_t i = 0; i < members.size(); ++i) {
      const auto is_member = [&] {
        return peers_.contains(members[i]) && peers_.at(members[i]).fate.empty();
      };
      if (is_member() &&
          (beat || descriptors[i + 1].revents != 0 || peers_.at(members[i]).has_more)) {
        receive_from(members[i]);
      }
      if (beat && is_member() && is_overdue(members[i])) {
        give_up_silent(members[i]);
      }
    }
    for (auto& [member, peer] : peers_) {
      send_queued(peer);
    }
    changed_.notify_all();
  }
}

void ControlPlane::deliver_events() {
  const std::lock_guard listening(listener_mutex_);
  if (!listener_) {
    return;
  }
  std::deque<ControlEvent> events;
  {
    const std::lock_guard lock(mutex_);
    events.swap(events_);
  }
  for (const ControlEvent& event : events) {
    listener_(event);
  }
}

void ControlPlane::receive_from(int member) {
  Peer& peer = peers_.at(member);
  try {
    peer.has_more = true;
    for (int i = 0; i < kChunksPerTurn && peer.has_more; ++i) {
      const std::optional<ControlMessage> message = peer.connection.receive();
      peer.has_more = message.has_value();
      if (message) {
        clock_.heard(member);
        handle(member, *message);
      }
    }
    if (!peer.connection.is_open()) {
      lose(member, "ended", ControlEvent::Kind::kLeft,
           exclusion_.empty() ? "its connection was closed" : "it excluded this process");
    }
  } catch (const TlsError& error) {
    lose(member, "sent data that was changed on the way", ControlEvent::Kind::kLeft,
         fmt::format("its data was changed on the way; {}", error.what()));
  } catch (const std::exception& error) {
    lose(member, "sent a malformed message", ControlEvent::Kind::kLeft, error.what());
  }
}

void ControlPlane::handle(int member, const ControlMessage& message) {
  using Kind = ControlMessage::Kind;
  if (message.kind == Kind::kExcluded && !leads()) {
    exclusion_ = message.texts.at(0);
  }
  if (message.kind == Kind::kAdmitted && !leads()) {
    MILLRACE_CHECK(message.number > 0 && message.number + std::size_t{1} < message.texts.size());
    member_ = static_cast<int>(message.number);
    address_ = is_loopback(address_) ? message.texts.front() : address_;
    hosts_.assign(message.texts.begin() + 1, message.texts.end());
  }
  if (message.kind == Kind::kRegrouped && !leads()) {
    std::vector<int> members;
    for (std::size_t i = 1; i < message.texts.size(); ++i) {
      members.push_back(std::stoi(message.texts[i]));
    }
    MILLRACE_CHECK(!members.empty() && members.front() == 0);
    begin_generation(message.generation, std::move(members), message.texts[0]);
  }
  if (message.generation != generation_.number) {
    return;
  }
  switch (message.kind) {
    case Kind::kConnect: {
      const int other = generation_.members.at(message.number);
      if (leads() && other != 0) {
        peers_.at(other).connection.send(
            {Kind::kConnect, message.generation, static_cast<uint32_t>(process_of(member))});
      } else {
        events_.push_back({ControlEvent::Kind::kConnect, process_of(leads() ? member : other)});
      }
      break;
    }
    case Kind::kData:
      events_.push_back({ControlEvent::Kind::kData, process_of(member), message.texts.at(0)});
      break;
    case Kind::kRequest:
      answer(member, message);
      break;
    case Kind::kReply:
      replies_[message.number] = message.texts.at(0);
      break;
    case Kind::kProbe:
    case Kind::kReady:
      peers_.at(member).left = true;
      events_.push_back({ControlEvent::Kind::kLeft, process_of(member), "it left to regroup"});
      break;
    case Kind::kJoined:
      peers_.at(member).joined = true;
      break;
    case Kind::kCommit:
      committed_ = true;
      break;
    default:
      break;
  }
}

void ControlPlane::answer(int member, const ControlMessage& request) {
  for (const KeyValueStore::Reply& reply : store_.handle(member, request.number, request.texts)) {
    if (reply.process == member_) {
      replies_[reply.request] = reply.value;
    } else {
      peers_.at(reply.process)
          .connection.send(
              {ControlMessage::Kind::kReply, generation_.number, reply.request, {reply.value}});
    }
  }
  changed_.notify_all();
}

double ControlPlane::silence_limit_s(int member) const {
  const double patience_s = peers_.at(member).patience_s;
  return patience_s > 0 ? patience_s : clock_.timeout_s();
}

bool ControlPlane::is_overdue(int member) const {
  const double silence_s = clock_.silence_s(member);
  const bool is_interrupted =
      leads() && silence_s > kLeastSilenceS / 2 && last_interrupt_s() > monotonic_s() - silence_s;
  return silence_s > silence_limit_s(member) ||
         (is_interrupted && silence_s > kInterruptedSilenceS);
}

void ControlPlane::give_up_silent(int member) {
  // The host of a frozen process still acknowledges the heartbeats that it gets.
  constexpr double kDelayedAckS = 0.3;
  const double timeout_s = std::min(silence_limit_s(member), clock_.silence_s(member));
  const bool reachable = peers_.at(member).connection.socket().unacknowledged_s() <
                         std::max(timeout_s / 2, kDelayedAckS);
  exclude(member, reachable ? "froze" : "was unreachable",
          fmt::format("sent no heartbeat for {:g} s (parallel.timeout_s): {}", timeout_s,
                      reachable ? "the process is stopped or frozen" : "its host is unreachable"));
}

void ControlPlane::exclude(int member, const std::string& fate, const std::string& text) {
  if (leads()) {
    peers_.at(member).connection.send(
        {ControlMessage::Kind::kExcluded, generation_.number, 0, {text}});
  }
  lose(member, fate, ControlEvent::Kind::kSilent, text);
}

void ControlPlane::lose(int member, const std::string& fate, ControlEvent::Kind kind,
                        const std::string& text) {
  Peer& peer = peers_.at(member);
  peer.connection.close();
  peer.has_more = false;
  peer.fate = fate;
  if (std::ranges::count(generation_.members, member) > 0) {  // a newcomer is not there yet
    events_.push_back({kind, leads() ? process_of(member) : 0, text});
  }
}

}  // namespace millrace
