#include "millrace/comm/joined/device_transfers.h"

#include <ATen/ops/empty.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/accumulate.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <chrono>
#include <numeric>

#include "millrace/base/text.h"
#include "millrace/comm/joined/integers.h"

namespace millrace {
namespace {

constexpr uint8_t kPostedHeaderMessage = 108;

// A header ends with its tensor's layout: the dtype, then the sizes.
std::vector<int64_t> with_layout(std::vector<int64_t> header, const at::Tensor& tensor) {
  header.push_back(static_cast<int64_t>(tensor.scalar_type()));
  for (const int64_t size : tensor.sizes()) {
    header.push_back(size);
  }
  return header;
}

std::vector<int64_t> integers_of_tag(const MessageTag& tag) {
  return {tag.kind, tag.stage, tag.microbatch, tag.tensor, tag.to_stage};
}

MessageTag posted_header_tag(const MessageTag& tag) {
  return {.kind = kPostedHeaderMessage, .lane = tag.lane};
}

// Empty if the message takes the wire.
std::vector<int64_t> receive_layout(Communicator& host, const PostedReceive& message,
                                    double& wait_s) {
  Transfer moved;
  const std::vector<int64_t> header = integers_of_tensor(
      host.receive(message.from, posted_header_tag(message.tag), nullptr, &moved));
  wait_s += moved.wait_s;
  const std::vector<int64_t> tag = integers_of_tag(message.tag);
  MILLRACE_CHECK(header.size() >= tag.size() && std::equal(tag.begin(), tag.end(), header.begin()),
                 fmt::format("rank {} posted another message where rank {} posted {}", message.from,
                             host.rank(), to_string(message.tag)));
  return std::vector<int64_t>(header.begin() + std::ssize(tag), header.end());
}

}  // namespace

DeviceTransfers::DeviceTransfers(DeviceBackend backend, Routes routes,
                                 OrderedQueue::Options options, double operation_timeout_s,
                                 const AbortFlag& abort, ProcessCounters& counters)
    : backend_(std::move(backend)),
      routes_(std::move(routes)),
      options_(std::move(options)),
      operation_timeout_s_(operation_timeout_s),
      abort_(abort),
      counters_(counters),
      stream_(background_stream(backend_.device)),
      all_processes_(static_cast<std::size_t>(options_.num_processes)),
      queue_(options_, abort),
      watcher_([this, closing = closing_.get_future()] { watch(closing); }) {
  std::iota(all_processes_.begin(), all_processes_.end(), 0);
}

DeviceTransfers::~DeviceTransfers() { close(); }

void DeviceTransfers::connect() { group_of(all_processes_); }

BackendGroup& DeviceTransfers::group_of(const std::vector<int>& processes) {
  const std::lock_guard connecting(connect_mutex_);
  if (const auto found = groups_.find(processes); found != groups_.end()) {
    return *found->second;
  }
  BackendGroup::Options options;
  options.connect = backend_.connect;
  options.place = backend_place(fmt::format("{}", fmt::join(processes, ",")), processes,
                                options_.process, operation_timeout_s_);
  options.place.connect_timeout_s = options_.timeout_s;
  options.members = "the devices of " + describe_processes(processes);
  options.on_host = device().is_cpu();
  auto group = std::make_unique<BackendGroup>(std::move(options), abort_, counters_);
  const std::lock_guard lock(groups_mutex_);
  return *groups_.emplace(processes, std::move(group)).first->second;
}

std::vector<BackendGroup*> DeviceTransfers::groups() {
  const std::lock_guard lock(groups_mutex_);
  std::vector<BackendGroup*> all;
  for (const auto& entry : groups_) {
    all.push_back(entry.second.get());
  }
  return all;
}

bool DeviceTransfers::carries(const at::Tensor& tensor) const {
  return tensor.defined() && tensor.device().type() == device().type() && tensor.numel() > 0;
}

std::string DeviceTransfers::describe(const Envelope& envelope) const {
  return fmt::format("backend `{}`: {} from rank {} to rank {}", name(), to_string(envelope.tag),
                     envelope.from, envelope.to);
}

// Needs stream_ to be current. What follows on it runs after the messages.
void DeviceTransfers::transfer(const DeviceEvent& ready, const std::vector<BackendMessage>& sends,
                               const std::vector<BackendMessage>& receives) {
  ready.wait();
  const BackendGroup::Wait wait = group_of(all_processes_).start(sends, receives);
  wait();
  for (const BackendMessage& each : sends) {
    record_on_stream(each.tensor);
  }
}

void DeviceTransfers::send(const Envelope& envelope, const at::Tensor& tensor) {
  // A copy, because the receiver may answer, and the sender reuse its tensor, before the device has
  // sent it.
  const BackendMessage message{envelope.to,
                               tensor.to(device(), tensor.scalar_type(), /*non_blocking=*/false,
                                         /*copy=*/true, at::MemoryFormat::Contiguous)};
  const DeviceEvent ready = DeviceEvent::record(device());
  const int64_t proposal = queue_.propose({describe(envelope), [this, ready, message] {
                                             const c10::StreamGuard guard(stream_);
                                             transfer(ready, {message}, {});
                                           }});
  routes_.send(envelope, tensor_of_integers(with_layout({proposal}, tensor)),
               Frame::Content::kDeviceHeader);
}

void DeviceTransfers::take(const Envelope& envelope, Frame::Content content, at::Tensor tensor) {
  if (content == Frame::Content::kDeviceHeader) {
    take_header(envelope, integers_of_tensor(tensor));
  } else if (content == Frame::Content::kDeviceReply) {
    const std::vector<int64_t> reply = integers_of_tensor(tensor);
    MILLRACE_CHECK(reply.size() == 2, "the reply to a device tensor's header");
    queue_.settle(reply[0], reply[1]);
  } else {
    const std::lock_guard lock(lines_mutex_);
    Line& line = lines_[{envelope.from, envelope.tag.kind}];
    complete(line, line.emplace_back(Incoming{envelope, {}, false}), std::move(tensor));
  }
}

void DeviceTransfers::take_header(const Envelope& envelope, const std::vector<int64_t>& header) {
  MILLRACE_CHECK(header.size() >= 2, "a device tensor's header");
  std::unique_lock lock(lines_mutex_);
  Line* const line = &lines_[{envelope.from, envelope.tag.kind}];
  Incoming* const message = &line->emplace_back(Incoming{envelope, {}, false});
  lock.unlock();
  const auto receive = [this, header, line, message] {
    const c10::StreamGuard guard(stream_);
    at::Tensor tensor = allocate(std::span<const int64_t>(header).subspan(1));
    transfer({}, {}, {BackendMessage{message->envelope.from, tensor}});
    const std::lock_guard completing(lines_mutex_);
    complete(*line, *message, std::move(tensor));
  };
  const int64_t proposal = queue_.propose({describe(envelope), receive});
  const int64_t position = std::max(proposal, header[0]);
  routes_.send({envelope.to, envelope.from, envelope.tag},
               tensor_of_integers({header[0], position}), Frame::Content::kDeviceReply);
  queue_.settle(proposal, position);
}

// Needs lines_mutex_. Only a device tensor holds up a line, so those are delivered on stream_.
void DeviceTransfers::complete(Line& line, Incoming& message, at::Tensor tensor) {
  message.tensor = std::move(tensor);
  message.complete = true;
  while (!line.empty() && line.front().complete) {
    Incoming first = std::move(line.front());
    line.pop_front();
    routes_.deliver(first.envelope, std::move(first.tensor));
  }
}

at::Tensor DeviceTransfers::allocate(std::span<const int64_t> layout) const {
  MILLRACE_CHECK(layout[0] >= 0 && layout[0] < static_cast<int64_t>(at::ScalarType::Undefined),
                 "a device tensor's dtype");
  const auto dtype = static_cast<at::ScalarType>(layout[0]);
  const at::IntArrayRef sizes(layout.data() + 1, layout.size() - 1);
  try {
    return at::empty(sizes, at::TensorOptions(dtype).device(device()));
  } catch (const c10::OutOfMemoryError&) {
    const double bytes = static_cast<double>(c10::multiply_integers(sizes)) *
                         static_cast<double>(c10::elementSize(dtype));
    throw Error(ErrorCode::kOutOfMemory,
                fmt::format("{} has no room for a message of {}; use smaller microbatches",
                            device().str(), format_bytes(bytes)));
  }
}

Transfer DeviceTransfers::post(Communicator& host, const std::vector<PostedSend>& sends,
                               const std::vector<PostedReceive>& receives) {
  Transfer total;
  std::vector<BackendMessage> outgoing;
  for (const PostedSend& each : sends) {
    std::vector<int64_t> header = integers_of_tag(each.tag);
    if (each.to != host.rank() && carries(each.tensor)) {
      header = with_layout(std::move(header), each.tensor);
      outgoing.push_back({each.to, each.tensor.to(device()).contiguous()});
      total.bytes += static_cast<int64_t>(each.tensor.nbytes());
    } else {
      total += host.send(each.to, each.tag, each.tensor);
    }
    host.send(each.to, posted_header_tag(each.tag), tensor_of_integers(header));
  }
  const DeviceEvent ready = outgoing.empty() ? DeviceEvent() : DeviceEvent::record(device());
  const c10::StreamGuard guard(stream_);
  std::vector<BackendMessage> incoming;
  std::vector<Envelope> envelopes;
  for (const PostedReceive& each : receives) {
    const std::vector<int64_t> layout = receive_layout(host, each, total.wait_s);
    if (!layout.empty()) {
      incoming.push_back({each.from, allocate(layout)});
      envelopes.push_back({each.from, host.rank(), each.tag});
    }
  }
  if (!outgoing.empty() || !incoming.empty()) {
    transfer(ready, outgoing, incoming);
  }
  for (std::size_t i = 0; i < incoming.size(); ++i) {
    routes_.deliver(envelopes[i], std::move(incoming[i].tensor));
  }
  return total;
}

BackendGroup::Wait DeviceTransfers::start(const std::vector<int>& processes,
                                          const BackendCall& call, const GroupMaximum& maximum) {
  if (fixed_) {
    return group_of(processes).start(call);
  }
  const c10::Stream stream = c10::impl::VirtualGuardImpl(device().type()).getStream(device());
  const std::string subject =
      fmt::format("backend `{}`: the collective of {} over {} processes", name(),
                  to_string(fingerprint_of(call.input)), processes.size());
  // This also waits for the last member, before which nobody may propose.
  const int64_t size = call.input.numel();
  const auto type = static_cast<int64_t>(call.input.scalar_type());
  const std::vector<int64_t> bounds = maximum({size, -size, type, -type});
  if (bounds[0] != -bounds[1] || bounds[2] != -bounds[3]) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} has another size or dtype in another process", subject));
  }
  const auto started = std::make_shared<BackendGroup::Wait>();  // the queue may outlast this call
  const int64_t proposal = queue_.propose({subject, [this, stream, processes, call, started] {
                                             const c10::StreamGuard guard(stream);
                                             *started = group_of(processes).start(call);
                                           }});
  const int64_t position = maximum({proposal}).front();
  queue_.settle(proposal, position);
  queue_.wait(position, subject);
  return std::move(*started);
}

void DeviceTransfers::check() {
  for (const BackendGroup* group : groups()) {
    group->check();
  }
}

void DeviceTransfers::watch(const std::future<void>& closing) {
  for (bool ends = false; !ends;) {
    ends = closing.wait_for(std::chrono::milliseconds(50)) == std::future_status::ready;
    if (ends || abort_.raised()) {
      // Unlike a shutdown, an abort does not need the other processes.
      for (BackendGroup* group : groups()) {
        group->abort();
      }
      continue;
    }
    try {
      check();
    } catch (const Error& error) {
      options_.on_failure(error);
    }
  }
}

void DeviceTransfers::close() {
  if (watcher_.joinable()) {
    closing_.set_value();
    watcher_.join();
    queue_.stop();
  }
}

}  // namespace millrace
