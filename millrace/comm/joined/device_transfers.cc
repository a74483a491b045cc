#include "millrace/comm/joined/device_transfers.h"

#include <ATen/ops/empty.h>
#include <c10/util/accumulate.h>
#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/text.h"
#include "millrace/comm/communicator.h"
#include "millrace/comm/device_tensors.h"
#include "millrace/comm/joined/integers.h"

namespace millrace {

DeviceTransfers::DeviceTransfers(std::unique_ptr<DeviceBackend> backend, Routes routes,
                                 OrderedQueue::Options options, const AbortFlag& abort)
    : backend_(std::move(backend)),
      name_(backend_->name()),
      device_(backend_->device()),
      routes_(std::move(routes)),
      queue_(std::move(options), abort) {}

bool DeviceTransfers::carries(const at::Tensor& tensor) const {
  return tensor.defined() && tensor.device().type() == device_.type() && tensor.numel() > 0;
}

std::string DeviceTransfers::describe(const Envelope& envelope) const {
  return fmt::format("backend `{}`: {} from rank {} to rank {}", name_, to_string(envelope.tag),
                     envelope.from, envelope.to);
}

void DeviceTransfers::send(int process, const Envelope& envelope, const at::Tensor& tensor) {
  const at::Tensor payload = tensor.to(device_).contiguous();
  finish_stream(device_);
  const int64_t proposal =
      queue_.propose({describe(envelope), [this, process, payload](const Watchdog& watchdog) {
                        backend_->send(process, payload, watchdog);
                      }});
  std::vector<int64_t> header(2 + payload.sizes().size());
  header[0] = proposal;
  header[1] = static_cast<int64_t>(payload.scalar_type());
  std::copy(payload.sizes().begin(), payload.sizes().end(), header.begin() + 2);
  routes_.send(envelope, tensor_of_integers(header), Frame::Content::kDeviceHeader);
}

void DeviceTransfers::take(int process, const Envelope& envelope, Frame::Content content,
                           at::Tensor tensor) {
  if (content == Frame::Content::kDeviceHeader) {
    take_header(process, envelope, integers_of_tensor(tensor));
  } else if (content == Frame::Content::kDeviceReply) {
    const std::vector<int64_t> reply = integers_of_tensor(tensor);
    MILLRACE_CHECK(reply.size() == 2, "the reply to a device tensor's header");
    queue_.settle(reply[0], reply[1]);
  } else {
    const std::lock_guard lock(lines_mutex_);
    Line& line = lines_[{process, envelope.tag.kind}];
    complete(line, line.emplace_back(Incoming{envelope, {}, false}), std::move(tensor));
  }
}

void DeviceTransfers::take_header(int process, const Envelope& envelope,
                                  const std::vector<int64_t>& header) {
  MILLRACE_CHECK(header.size() >= 2 && header[1] >= 0 &&
                     header[1] < static_cast<int64_t>(at::ScalarType::Undefined),
                 "a device tensor's header");
  const auto dtype = static_cast<at::ScalarType>(header[1]);
  const std::vector<int64_t> sizes(header.begin() + 2, header.end());
  std::unique_lock lock(lines_mutex_);
  Line* const line = &lines_[{process, envelope.tag.kind}];
  Incoming* const message = &line->emplace_back(Incoming{envelope, {}, false});
  lock.unlock();
  const int64_t proposal = queue_.propose(
      {describe(envelope), [this, process, sizes, dtype, line, message](const Watchdog& watchdog) {
         at::Tensor tensor = allocate(sizes, dtype);
         backend_->receive(process, tensor, watchdog);
         const std::lock_guard completing(lines_mutex_);
         complete(*line, *message, std::move(tensor));
       }});
  const int64_t position = std::max(proposal, header[0]);
  routes_.send({envelope.to, envelope.from, envelope.tag},
               tensor_of_integers({header[0], position}), Frame::Content::kDeviceReply);
  queue_.settle(proposal, position);
}

// Needs lines_mutex_.
void DeviceTransfers::complete(Line& line, Incoming& message, at::Tensor tensor) {
  message.tensor = std::move(tensor);
  message.complete = true;
  while (!line.empty() && line.front().complete) {
    Incoming first = std::move(line.front());
    line.pop_front();
    routes_.deliver(first.envelope, std::move(first.tensor));
  }
}

at::Tensor DeviceTransfers::allocate(at::IntArrayRef sizes, at::ScalarType dtype) const {
  try {
    at::Tensor tensor = at::empty(sizes, at::TensorOptions(dtype).device(device_));
    finish_stream(device_);  // which may still use the memory's former tensor
    return tensor;
  } catch (const c10::OutOfMemoryError&) {
    const double bytes = static_cast<double>(c10::multiply_integers(sizes)) *
                         static_cast<double>(c10::elementSize(dtype));
    throw Error(ErrorCode::kOutOfMemory,
                fmt::format("{} has no room for a message of {}; use smaller microbatches",
                            device_.str(), format_bytes(bytes)));
  }
}

void DeviceTransfers::all_reduce_sum(const std::vector<int>& processes, const at::Tensor& tensor,
                                     at::ScalarType dtype, const GroupMaximum& maximum) {
  const at::Tensor values = tensor.to(device_, dtype);
  finish_stream(device_);
  const std::string name = fmt::format("backend `{}`: the all-reduce of {} over {} processes",
                                       name_, to_string(fingerprint_of(values)), processes.size());
  // This also waits for the last member, before which nobody may propose.
  const auto type = static_cast<int64_t>(dtype);
  const std::vector<int64_t> bounds = maximum({values.numel(), -values.numel(), type, -type});
  if (bounds[0] != -bounds[1] || bounds[2] != -bounds[3]) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} has another size or dtype in another process", name));
  }
  const int64_t proposal =
      queue_.propose({name, [this, processes, values](const Watchdog& watchdog) {
                        backend_->all_reduce_sum(processes, values, watchdog);
                      }});
  const int64_t position = maximum({proposal}).front();
  queue_.settle(proposal, position);
  queue_.wait(position, name);
  if (!values.is_same(tensor)) {
    tensor.copy_(values);
  }
}

void DeviceTransfers::close() {
  queue_.stop();
  backend_.reset();
}

}  // namespace millrace
