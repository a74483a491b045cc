#include "millrace/comm/c10d/gloo_peer.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <array>
#include <cstring>
#include <utility>
#include <vector>

namespace millrace {
namespace {

constexpr int kFrameTag = 1;
constexpr int kPayloadTag = 2;
constexpr int kFirstSlotTag = 16;  // payloads of slots have tags of their own from here on
// A payload up to this size travels in one message with its frame, into a buffer that waits for it.
// A larger one is received where it belongs, which is known when the frame is here, and costs a
// round trip more: Gloo sends nothing before the other side has asked for it.
constexpr std::size_t kEagerBytes = 512 << 10;

// The sealed messages that may be on their way at once. 4 MB fill 1 Gbit/s over a round trip of 32
// ms.
constexpr std::size_t kSealedWindow = 16;

std::string_view bytes_in(const at::Tensor& tensor) {
  return tensor.defined()
             ? std::string_view(static_cast<const char*>(tensor.const_data_ptr()), tensor.nbytes())
             : std::string_view();
}

int slot_tag(uint32_t slot) { return kFirstSlotTag + static_cast<int>(slot); }
int payload_tag(const Frame& frame) { return frame.slot == 0 ? kPayloadTag : slot_tag(frame.slot); }

}  // namespace

uint64_t GlooPeer::send(const Frame& frame, const at::Tensor& payload) {
  const bool eager = frame.bytes <= kEagerBytes;
  Unposted queued{
      at::empty({static_cast<int64_t>(kFrameHeaderBytes + (eager ? frame.bytes : 0))}, at::kByte),
      eager ? at::Tensor() : payload, payload_tag(frame)};
  auto* bytes = static_cast<std::byte*>(queued.message.data_ptr());
  if (eager && frame.bytes > 0) {
    const void* from = frame.is_inline() ? frame.inlined.data() : payload.data_ptr();
    std::memcpy(bytes + kFrameHeaderBytes, from, frame.bytes);
  }
  const std::lock_guard lock(mutex);
  if (!is_open()) {
    return num_queued;  // never sent
  }
  std::memcpy(bytes, &frame, kFrameHeaderBytes);
  std::memcpy(bytes + offsetof(Frame, sequence), &num_queued, sizeof(num_queued));
  unposted.push_back(std::move(queued));
  post_sends();
  return num_queued++;
}

void GlooPeer::expect(uint32_t slot, const at::Tensor& part) {
  if (part.nbytes() <= kEagerBytes) {
    return;
  }
  std::vector<at::Tensor> tensors = {part};
  const std::lock_guard lock(mutex);
  if (begun.erase(slot) > 0 || !is_open() || !is_connected() || is_sealed()) {
    return;  // its frame was here first, or nothing can be asked for
  }
  try {
    expected[slot] = {part, pair.incoming->recv(tensors, pair.other, slot_tag(slot))};
  } catch (const std::exception&) {
    expected.erase(slot);  // a lost connection, which the receiving thread tells of
  }
}

void GlooPeer::forget(uint32_t slot) {
  const std::lock_guard lock(mutex);
  begun.erase(slot);
}

void GlooPeer::abort() {
  const std::lock_guard lock(mutex);
  closing = true;
  if (receiving) {
    receiving->abort();
  }
  for (Pending& each : pending) {
    each.abort();
  }
  completing.abort();
  changed.notify_all();
}

void GlooPeer::join() {
  for (std::thread* thread : {&sender, &receiver}) {  // the first starts the second
    if (thread->joinable()) {
      thread->join();
    }
  }
  const std::lock_guard lock(mutex);
  receiving.reset();
  unposted.clear();
  pending.clear();
  expected.clear();
  pair = {};
}

// The receipt of a large payload: the one that was asked for already, else into `payload`.
GlooPeer::WorkHandle GlooPeer::receipt(const Frame& frame, at::Tensor& payload) {
  if (frame.slot != 0) {
    const std::lock_guard lock(mutex);
    const auto found = expected.find(frame.slot);
    if (found != expected.end()) {
      payload = found->second.part;
      WorkHandle work = std::move(found->second.work);
      expected.erase(found);
      return work;
    }
    begun.insert(frame.slot);
  }
  return post(payload, payload_tag(frame));
}

void GlooPeer::post_sends() {
  if (!is_connected() || is_sealed()) {
    changed.notify_all();
    return;
  }
  const auto send_bytes = [&](const at::Tensor& tensor, int tag) {
    std::vector<at::Tensor> tensors = {tensor};
    return pair.outgoing->send(tensors, pair.other, tag);
  };
  try {
    for (const Unposted& each : unposted) {
      Pending posted;
      posted.header = send_bytes(each.message, kFrameTag);
      if (each.payload.defined()) {
        posted.payload = send_bytes(each.payload, each.payload_tag);
      }
      pending.push_back(std::move(posted));
    }
  } catch (const std::exception& error) {
    send_failure = first_line_of(error);
  }
  unposted.clear();
  changed.notify_all();
}

// Asks for the next message of `tag`: at most the tensor's size. Null when closing.
GlooPeer::WorkHandle GlooPeer::post(const at::Tensor& tensor, int tag) {
  std::vector<at::Tensor> tensors = {tensor};
  const std::lock_guard lock(mutex);
  return closing ? WorkHandle() : pair.incoming->recv(tensors, pair.other, tag);
}

// Blocks until a message that was asked for is here. False when closing; throws when the other
// is lost.
bool GlooPeer::wait_for(const WorkHandle& work) {
  {
    const std::lock_guard lock(mutex);
    if (closing || !work) {
      return false;
    }
    receiving = work;
  }
  const bool received = work->wait(kGlooForever);
  const std::lock_guard lock(mutex);
  receiving.reset();
  return received && !closing;
}

std::optional<GlooPeer::Failure> GlooPeer::receive_all(WireListener& listener,
                                                       const Deliver& deliver) {
  // At least two, so that one waits for the next message while the last one is looked at.
  const std::size_t count = is_sealed() ? kSealedWindow : 2;
  const std::size_t bytes = is_sealed() ? kSealedMessageBytes : kFrameHeaderBytes + kEagerBytes;
  std::vector<at::Tensor> buffers;
  std::vector<WorkHandle> works;
  std::optional<Failure> failure;
  try {
    while (works.size() < count) {
      buffers.push_back(at::empty({static_cast<int64_t>(bytes)}, at::kByte));
      works.push_back(post(buffers.back(), kFrameTag));
    }
    for (std::size_t next = 0; wait_for(works[next]); next = (next + 1) % count) {
      if (!take(buffers[next], listener, deliver)) {
        return std::nullopt;
      }
      try {
        works[next] = post(buffers[next], kFrameTag);
      } catch (const std::exception& error) {
        // The other buffers may hold last words still.
        works[next].reset();
        failure = {first_line_of(error)};
      }
    }
  } catch (const TlsError& error) {
    failure = {first_line_of(error), true};
  } catch (const std::exception& error) {
    failure = {first_line_of(error)};
  }
  return failure;
}

// Nothing when closing.
std::optional<ReceivedFrame> GlooPeer::read_plain(const at::Tensor& message,
                                                  WireListener& listener) {
  const std::string_view bytes = bytes_in(message);
  const Frame frame = parse_frame(std::as_bytes(std::span(bytes)));
  at::Tensor payload;
  if (!frame.is_inline()) {
    payload = listener.landing(frame);
    if (frame.bytes <= kEagerBytes) {
      std::memcpy(payload.data_ptr(), bytes.data() + kFrameHeaderBytes, frame.bytes);
    } else if (!wait_for(receipt(frame, payload))) {
      return std::nullopt;
    }
  }
  return ReceivedFrame{frame, std::move(payload)};
}

// False after the last message.
bool GlooPeer::take(const at::Tensor& message, WireListener& listener, const Deliver& deliver) {
  std::optional<ReceivedFrame> received =
      is_sealed() ? sealed_frames_.read(*pair.opener, bytes_in(message), listener)
                  : read_plain(message, listener);
  if (!received) {
    return is_sealed();
  }
  const Frame& frame = received->frame;
  MILLRACE_CHECK(frame.sequence == num_received_,
                 fmt::format("frame {}, expected {}", frame.sequence, num_received_));
  ++num_received_;
  if (frame.kind == Frame::Kind::kBye) {
    const std::lock_guard lock(mutex);
    heard_bye = true;
    changed.notify_all();
    return false;
  }
  deliver(frame, std::move(received->payload));
  return true;
}

bool GlooPeer::can_seal() const {
  return is_sealed() && !unposted.empty() && pending.size() < kSealedWindow;
}

// Encrypts without the lock, so that send() does not wait for it.
void GlooPeer::post_sealed_piece(std::unique_lock<std::mutex>& lock) {
  Unposted& next = unposted.front();
  const std::array parts = {bytes_in(next.message), bytes_in(next.payload)};
  try {
    lock.unlock();
    std::vector<at::Tensor> tensors = {seal_piece(*pair.sealer, parts, next.sealed_bytes)};
    next.sealed_bytes += kSealedPieceBytes;
    Pending posted{.header = pair.outgoing->send(tensors, pair.other, kFrameTag),
                   .payload = {},
                   .ends_frame = next.sealed_bytes >= parts[0].size() + parts[1].size()};
    lock.lock();
    if (posted.ends_frame) {
      unposted.pop_front();
    }
    pending.push_back(std::move(posted));
  } catch (const std::exception& error) {
    if (!lock) {
      lock.lock();
    }
    send_failure = first_line_of(error);
  }
}

void GlooPeer::complete_all(const std::function<void(const std::string&)>& on_failure) {
  std::unique_lock lock(mutex);
  while (true) {
    changed.wait(lock,
                 [&] { return !pending.empty() || can_seal() || send_failure || closing || lost; });
    if (closing || lost) {
      pending.clear();
      return;
    }
    if (send_failure) {
      const std::string why = *send_failure;
      changed.wait_for(lock, kLastWords, [&] { return heard_bye || closing || lost; });
      lock.unlock();
      on_failure(why);
      lock.lock();
      continue;
    }
    if (can_seal()) {
      post_sealed_piece(lock);
      continue;
    }
    completing = std::move(pending.front());
    pending.pop_front();
    const Pending current = completing;
    lock.unlock();
    bool done = false;
    try {
      done = (!current.header || current.header->wait(kGlooForever)) &&
             (!current.payload || current.payload->wait(kGlooForever));
    } catch (const std::exception& error) {
      const std::lock_guard failing(mutex);
      send_failure = first_line_of(error);
    }
    lock.lock();
    completing = {};
    if (done && current.ends_frame) {
      ++num_sent;
      changed.notify_all();
    }
  }
}

bool GlooPeer::mark_lost() {
  const std::lock_guard lock(mutex);
  lost = true;
  changed.notify_all();
  return has_left();
}

bool GlooPeer::await_explanation() {
  std::unique_lock lock(mutex);
  if (closing || std::exchange(lost, true)) {
    return false;
  }
  changed.notify_all();
  return !changed.wait_for(lock, kLastWords, [&] { return has_left() || closing; });
}

}  // namespace millrace
