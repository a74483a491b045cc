#include "millrace/comm/joined/state.h"

#include <ATen/ops/empty.h>
#include <c10/util/ScopeExit.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error_text.h"
#include "millrace/base/heap.h"
#include "millrace/base/text.h"
#include "millrace/comm/device_tensors.h"
#include "millrace/core/world_place.h"

namespace millrace {
namespace {

constexpr std::size_t kLongestCause = 4096;
constexpr int64_t kFrameDimensions = std::tuple_size_v<decltype(Frame::sizes)>;

uint64_t checked_payload_bytes(std::size_t bytes) {
  if (bytes > Frame::kMaxPayloadBytes) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("cannot send {} between processes at once; the limit is {}",
                            format_bytes(static_cast<double>(bytes)),
                            format_bytes(static_cast<double>(Frame::kMaxPayloadBytes))));
  }
  return bytes;
}

// Notes and causes are text; what a barrier brings is told apart by its number.
Frame text_frame(Frame::Kind kind, const std::string& text, int64_t number, at::Tensor& payload) {
  Frame frame;
  frame.kind = kind;
  frame.microbatch = number;
  frame.bytes = checked_payload_bytes(text.size());
  if (frame.is_inline()) {
    std::memcpy(frame.inlined.data(), text.data(), text.size());
  } else {
    payload = at::empty({static_cast<int64_t>(text.size())}, at::kByte);
    std::memcpy(payload.data_ptr(), text.data(), text.size());
  }
  return frame;
}

std::string text_of(const Frame& frame, const at::Tensor& payload) {
  const void* bytes = frame.is_inline() ? frame.inlined.data() : payload.data_ptr();
  return {static_cast<const char*>(bytes), frame.bytes};
}

// A number for a program's message on its way, the same at both ends.
uint32_t slot_of(int from, int to, const MessageTag& tag) {
  constexpr uint64_t kPrime = 1099511628211U;
  uint64_t hash = 14695981039346656037U;
  for (const int64_t each : {int64_t{from}, int64_t{to}, int64_t{tag.lane}, int64_t{tag.stage},
                             tag.microbatch, int64_t{tag.tensor}}) {
    hash = (hash ^ static_cast<uint64_t>(each)) * kPrime;
  }
  return static_cast<uint32_t>((hash ^ (hash >> 31U)) & 0x3fff'ffffU) + 1;
}

at::Tensor empty_like_frame(const Frame& frame) {
  std::vector<int64_t> sizes(frame.sizes.begin(), frame.sizes.begin() + frame.num_dimensions);
  MILLRACE_CHECK(frame.dtype < static_cast<uint8_t>(at::ScalarType::Undefined), "a frame's dtype");
  at::Tensor tensor = at::empty(sizes, static_cast<at::ScalarType>(frame.dtype));
  MILLRACE_CHECK(tensor.nbytes() == frame.bytes, "a frame's dtype and its payload");
  prefer_huge_pages(tensor.data_ptr(), tensor.nbytes());
  return tensor;
}

}  // namespace

JoinedWorld::State::State(std::unique_ptr<Wire> engine, JoinedOptions own_options,
                          ProcessCounters& own_counters)
    : wire(std::move(engine)),
      options(std::move(own_options)),
      counters(own_counters),
      inner(options.num_ranks, {options.timeout_s, options.follows_progress}),
      local_ranks(ranks_of_process(options.num_ranks, wire->num_processes(), wire->process())),
      last_heard_s(static_cast<std::size_t>(wire->num_processes())),
      is_peer(last_heard_s.size()) {
  const double now_s = monotonic_s();
  for (std::atomic<double>& each : last_heard_s) {
    each = now_s;
  }
  if (ActivityMonitor* activity = inner.activity()) {
    const auto send_note = [this](int process, const std::string& text) {
      if (!closed) {
        send_text(process, Frame::Kind::kNote, kProgressNote, text);
      }
    };
    peer_progress.emplace(
        PeerProgress::Options{wire->process(), wire->num_processes(), options.timeout_s, send_note},
        *activity);
    activity->watch_peers([this] {
      const bool is_paused = options.awaits_silent_process && options.awaits_silent_process();
      return is_paused ? monotonic_s() : peer_progress->poll();
    });
  }
}

std::string JoinedWorld::State::describe(int process) const {
  std::vector<std::string> ranks;
  for (const int rank : ranks_of_process(options.num_ranks, wire->num_processes(), process)) {
    ranks.push_back(std::to_string(rank));
  }
  return fmt::format("process {} ({} {}) on {}", process, ranks.size() == 1 ? "rank" : "ranks",
                     join(ranks, ", "), wire->host_of(process));
}

int JoinedWorld::State::process_of(int rank) const {
  return process_of_rank(rank, options.num_ranks, wire->num_processes());
}

uint64_t JoinedWorld::State::send(int from, int to, const MessageTag& tag,
                                  const at::Tensor& tensor) {
  if (inner.abort_flag().raised()) {
    inner.abort_flag().rethrow();
  }
  if (tensor.defined() && tensor.dim() > kFrameDimensions) {
    throw Error(
        ErrorCode::kUnsupported,
        fmt::format(
            "cannot send a tensor of {} dimensions between processes; at most {} are supported",
            tensor.dim(), kFrameDimensions))
        .at_rank(from);
  }
  // Batches and state pass between any two processes, too rarely to connect their devices.
  if (devices != nullptr && !devices->has_fixed_order() && tag.kind < kFirstProcessKind &&
      devices->carries(tensor)) {
    devices->send({from, to, tag}, tensor);
    return 0;
  }
  return send_frame({from, to, tag}, tensor, Frame::Content::kTensor);
}

uint64_t JoinedWorld::State::send_frame(const Envelope& envelope, const at::Tensor& tensor,
                                        Frame::Content content) {
  const auto& [from, to, tag] = envelope;
  const Fingerprint fingerprint = fingerprint_of(tensor);
  Frame frame;
  frame.content = content;
  frame.tag_kind = tag.kind;
  frame.stage = tag.stage;
  frame.microbatch = tag.microbatch;
  frame.tensor = tag.tensor;
  frame.to_stage = tag.to_stage;
  frame.lane = tag.lane;
  if (tag.kind == kProgramMessage) {
    frame.slot = slot_of(from, to, tag);
  }
  frame.from_rank = from;
  frame.to_rank = to;
  frame.dtype = fingerprint.dtype;
  frame.num_dimensions = fingerprint.num_dimensions;
  frame.sizes = fingerprint.sizes;
  at::Tensor payload;
  if (tensor.defined()) {
    frame.bytes = checked_payload_bytes(tensor.nbytes());
    payload = staged_on_host(tensor).contiguous();
    if (frame.is_inline()) {
      std::memcpy(frame.inlined.data(), payload.data_ptr(), frame.bytes);
      payload.reset();
    }
  }
  return send_counted(process_of(to), frame, std::move(payload));
}

uint64_t JoinedWorld::State::send_counted(int process, Frame frame, at::Tensor payload) {
  frame.sent_s = monotonic_s();
  count(process, frame, /*sent=*/true);
  return wire->send(process, frame, std::move(payload));
}

void JoinedWorld::State::count(int process, const Frame& frame, bool sent) {
  const auto bytes = static_cast<int64_t>(frame.bytes);
  if (frame.kind != Frame::Kind::kMessage) {
    counters.add(sent ? Counter::kControlBytesSent : Counter::kControlBytesReceived, bytes);
    return;
  }
  counters.add(sent ? Counter::kMessagesSent : Counter::kMessagesReceived, 1);
  counters.add(sent ? Counter::kTensorBytesSent : Counter::kTensorBytesReceived, bytes);
  if (frame.tag_kind >= kFirstProcessKind) {
    counters.add(sent ? Counter::kBulkBytesSent : Counter::kBulkBytesReceived, bytes);
  } else if (!is_peer.at(static_cast<std::size_t>(process)).exchange(true)) {
    counters.add(Counter::kMessagePeers, 1);
  }
}

void JoinedWorld::State::take_message(int from_process, const Frame& frame, at::Tensor payload) {
  at::Tensor tensor;
  if (frame.dtype != Fingerprint::kNoTensor) {
    tensor = std::move(payload);
    if (frame.is_inline()) {
      tensor = empty_like_frame(frame);
      std::memcpy(tensor.data_ptr(), frame.inlined.data(), frame.bytes);
    }
  }
  const Envelope envelope{frame.from_rank, frame.to_rank, frame.tag()};
  if (devices != nullptr) {
    devices->take(envelope, frame.content, std::move(tensor));
    return;
  }
  if (frame.content != Frame::Content::kTensor) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} uses another communication backend; start all with one --backend",
                            describe(from_process)));
  }
  deliver(envelope, std::move(tensor));
}

void JoinedWorld::State::deliver(const Envelope& envelope, at::Tensor tensor) {
  const Fingerprint fingerprint = fingerprint_of(tensor);
  inner.deliver(envelope.from, envelope.to, envelope.tag, fingerprint, std::move(tensor));
}

void JoinedWorld::State::land(int to, int from, const MessageTag& tag, const at::Tensor& part) {
  {
    const std::lock_guard lock(landings_mutex);
    landings[{to, from, tag.lane, tag.stage, tag.microbatch, tag.tensor}] = part;
  }
  wire->expect(process_of(from), slot_of(from, to, tag), part);
}

void JoinedWorld::State::forget_landing(int to, int from, const MessageTag& tag) {
  {
    const std::lock_guard lock(landings_mutex);
    landings.erase({to, from, tag.lane, tag.stage, tag.microbatch, tag.tensor});
  }
  wire->forget(process_of(from), slot_of(from, to, tag));
}

at::Tensor JoinedWorld::State::landing(const Frame& frame) {
  if (frame.kind != Frame::Kind::kMessage) {
    return at::empty({static_cast<int64_t>(frame.bytes)}, at::kByte);
  }
  if (frame.tag_kind == kProgramMessage) {
    const std::lock_guard lock(landings_mutex);
    const auto found = landings.find(
        {frame.to_rank, frame.from_rank, frame.lane, frame.stage, frame.microbatch, frame.tensor});
    if (found != landings.end()) {
      at::Tensor part = std::move(found->second);
      landings.erase(found);
      if (part.nbytes() == frame.bytes && fingerprint_of(part) == frame.fingerprint()) {
        return part;
      }
    }
  }
  return empty_like_frame(frame);
}

void JoinedWorld::State::on_frame(int from_process, const Frame& frame, at::Tensor payload) {
  const double now_s = monotonic_s();
  last_heard_s[static_cast<std::size_t>(from_process)] = now_s;
  count(from_process, frame, /*sent=*/false);
  if (const bool is_note = frame.kind == Frame::Kind::kNote;
      is_note || frame.kind == Frame::Kind::kMessage) {
    counters.arrivals().add({frame.sent_s, now_s, static_cast<int64_t>(frame.bytes), from_process,
                             is_note ? FrameArrival::kNote : frame.tag_kind});
  }
  switch (frame.kind) {
    case Frame::Kind::kMessage:
      try {
        take_message(from_process, frame, std::move(payload));
      } catch (const Error& error) {
        abort(error);  // no more than what is known already, when the world has been aborted
      }
      return;
    case Frame::Kind::kNote:
      if (frame.microbatch == kPlainNote) {
        notes.put(from_process, text_of(frame, payload));
      } else if (frame.microbatch == kProgressNote && peer_progress) {
        peer_progress->take(from_process, text_of(frame, payload));
      } else {
        take_text(from_process, frame.microbatch, text_of(frame, payload));
      }
      return;
    case Frame::Kind::kAbort: {
      const Error cause = error_from_text(text_of(frame, payload));
      if (wire->process() == 0) {
        abort(cause);  // the sender may not be connected to all
      } else {
        inner.abort(cause);
        wake_barrier(from_process == 0);
      }
      return;
    }
    case Frame::Kind::kBye:
      return;
  }
}

void JoinedWorld::State::on_lost(int process, const std::string& why) {
  abort(Error(ErrorCode::kPeerLost,
              fmt::format("{} ended unexpectedly ({})", describe(process), why)));
  wake_barrier(process == 0);
}

void JoinedWorld::State::on_silent(int process, const std::string& what) {
  abort(Error(ErrorCode::kTimeout, fmt::format("{} {}", describe(process), what)));
  wake_barrier(process == 0);
}

void JoinedWorld::State::on_damaged(int process, const std::string& why) {
  abort(Error(ErrorCode::kPeerLost,
              fmt::format("{} received data that was changed on the way, and dropped it ({}); "
                          "check the network",
                          describe(process), why)));
}

void JoinedWorld::State::run_listed(const RankWait& entry, const std::function<void()>& wait) {
  std::unique_lock lock(listed_mutex);
  const auto listed = listed_waits.emplace(listed_waits.end(), entry, monotonic_s());
  lock.unlock();
  const auto removal = c10::make_scope_exit([&] {
    lock.lock();
    listed_waits.erase(listed);
  });
  wait();
}

Deadline JoinedWorld::State::start_deadline() const {
  return {monotonic_s(), options.timeout_s, inner.activity()};
}

void JoinedWorld::State::abort(const Error& cause) {
  inner.abort(cause);
  wake_barrier(false);
  // A rank that was told of a failure reports it again: what is known is sent once.
  const std::lock_guard lock(abort_mutex);
  bool& told = cause.code() == ErrorCode::kPeerLost ? told_loss : told_cause;
  if (closed || std::exchange(told, true)) {
    return;
  }
  send_text_to_all(Frame::Kind::kAbort, 0, to_text(cause, kLongestCause));
}

void JoinedWorld::State::send_text(int process, Frame::Kind kind, int64_t number,
                                   const std::string& text) {
  at::Tensor payload;
  const Frame frame = text_frame(kind, text, number, payload);
  send_counted(process, frame, std::move(payload));
}

void JoinedWorld::State::send_text_to_all(Frame::Kind kind, int64_t number,
                                          const std::string& text) {
  at::Tensor payload;
  const Frame frame = text_frame(kind, text, number, payload);
  const std::lock_guard lock(fanout_mutex);
  for (int process = 0; process < wire->num_processes(); ++process) {
    if (process != wire->process()) {
      send_counted(process, frame, payload);
    }
  }
}

// The wire first: its end also ends a backend's wait for a key of the store.
void JoinedWorld::State::close(double timeout_s, bool failed) {
  wire->close(timeout_s, failed);
  if (devices != nullptr) {
    devices->close();
  }
}

JoinedWorld::JoinedWorld(std::unique_ptr<Wire> wire, JoinedOptions options)
    : state_(std::make_shared<State>(std::move(wire), std::move(options), counters())) {
  State& state = *state_;
  if (state.options.device_backend) {
    MILLRACE_CHECK(num_ranks() == num_processes(), "a device backend needs one rank per process");
    DeviceTransfers::Routes routes{
        .send = [&state](const Envelope& envelope, const at::Tensor& tensor,
                         Frame::Content content) { state.send_frame(envelope, tensor, content); },
        .deliver = [&state](const Envelope& envelope,
                            at::Tensor tensor) { state.deliver(envelope, std::move(tensor)); }};
    // The host cannot see whether a device computes or waits, so its operations get a fixed limit.
    const double operation_s =
        state.options.timeout_s + (state.options.follows_progress ? kDeviceTimeoutS : 0);
    OrderedQueue::Options queue{.process = process(),
                                .num_processes = num_processes(),
                                .timeout_s = std::max(operation_s, state.options.join_timeout_s),
                                .on_failure = [&state](const Error& error) { state.abort(error); }};
    state.devices = std::make_unique<DeviceTransfers>(
        state.options.device_backend(device_place(state.local_ranks.front())), std::move(routes),
        std::move(queue), operation_s, state.inner.abort_flag(), counters());
  }
  state.wire->start(state);
}

JoinedWorld::~JoinedWorld() {
  if (first_cause()) {
    close(0);
  } else if (!state_->closed.exchange(true)) {
    // Nobody said that all was well: to the others this process is lost.
    state_->close(0, true);
  }
}

void JoinedWorld::connect_devices() {
  try {
    if (state_->devices != nullptr) {
      state_->devices->connect();
    }
  } catch (const Error& error) {
    abort(error);
    throw;
  }
}

int JoinedWorld::num_ranks() const { return state_->options.num_ranks; }
const std::vector<int>& JoinedWorld::local_ranks() const { return state_->local_ranks; }
int JoinedWorld::process() const { return state_->wire->process(); }
int JoinedWorld::num_processes() const { return state_->wire->num_processes(); }
int JoinedWorld::process_of(int rank) const { return state_->process_of(rank); }

int JoinedWorld::place_on_host(int rank) const {
  const std::string host = state_->wire->host_of(process_of(rank));
  int place = 0;
  for (int other = 0; other < rank; ++other) {
    place += state_->wire->host_of(process_of(other)) == host ? 1 : 0;
  }
  return place;
}

int JoinedWorld::device_place(int rank) const {
  MILLRACE_CHECK(process_of(rank) == process(), fmt::format("rank {} of another process", rank));
  const std::optional<int> local_process = state_->options.local_process;
  if (!local_process) {
    return place_on_host(rank);
  }
  // Processes may differ by one rank. Launchers number those of a host consecutively.
  int place = rank - local_ranks().front();
  for (int back = 1; back <= *local_process; ++back) {
    const int earlier = std::max(process() - back, 0);
    place += static_cast<int>(ranks_of_process(num_ranks(), num_processes(), earlier).size());
  }
  return place;
}

std::string JoinedWorld::engine() const {
  return state_->devices != nullptr ? state_->devices->name() : state_->wire->engine();
}
ActivityMonitor* JoinedWorld::activity() const { return state_->inner.activity(); }
bool JoinedWorld::offers_native() const { return state_->wire->offers_native(); }
void JoinedWorld::abort(const Error& cause) { state_->abort(cause); }
std::optional<Error> JoinedWorld::first_cause() const { return state_->inner.first_cause(); }

void JoinedWorld::reduce_by(ChooseCollective choose, std::shared_ptr<const Codec> codec,
                            Sums sums) {
  const std::lock_guard lock(state_->groups_mutex);
  state_->options.choose = std::move(choose);
  state_->options.codec = std::move(codec);
  state_->sums = state_->wire->backend() ? sums : Sums::kRankOrder;
}

void JoinedWorld::listen(Listener listener) { state_->notes.listen(std::move(listener)); }

void JoinedWorld::tell(int process, const std::string& text) {
  if (process == state_->wire->process()) {
    state_->notes.put(process, text);
    return;
  }
  state_->send_text(process, Frame::Kind::kNote, kPlainNote, text);
}

std::vector<RankWait> JoinedWorld::waits() const {
  std::vector<RankWait> waits = state_->inner.waits();
  for (RankWait& wait : waits) {
    const int process = process_of(wait.from);
    if (process != this->process()) {
      wait.last_heard_s = monotonic_s() - state_->last_heard_s[static_cast<std::size_t>(process)];
    }
  }
  const std::lock_guard lock(state_->listed_mutex);
  for (const auto& [entry, start_s] : state_->listed_waits) {
    waits.emplace_back(entry).waited_s = monotonic_s() - start_s;
  }
  return waits;
}

}  // namespace millrace
