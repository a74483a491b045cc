#include "millrace/runtime/call/input_stream.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <span>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/planning/collective/palette.h"

namespace millrace {
namespace {

constexpr int kScriptRank = 0;

// Images are normalized by channel, which is their second or their last dimension.
PaletteLayout palette_layout_of(const at::Tensor& samples) {
  constexpr int64_t kMostChannels = 16;
  PaletteLayout layout{samples.numel(), samples.element_size(), 1, samples.numel()};
  if (samples.dim() > 2 && samples.numel() > 0) {
    const bool is_last = samples.size(-1) < samples.size(1);
    if (const int64_t channels = samples.size(is_last ? -1 : 1); channels <= kMostChannels) {
      layout.channels = channels;
      layout.run = is_last ? 1 : samples.numel() / samples.size(0) / channels;
    }
  }
  return layout;
}

std::span<std::byte> memory_of_tensor(const at::Tensor& tensor) {
  return {static_cast<std::byte*>(tensor.mutable_data_ptr()), tensor.nbytes()};
}

// Returns the samples in a message. They have the shape and dtype of `like`.
at::Tensor samples_in_message(const at::Tensor& message, const at::Tensor& like) {
  MILLRACE_CHECK(message.defined());
  if (message.scalar_type() == like.scalar_type()) {
    return message.view(like.sizes());
  }
  at::Tensor samples = at::empty(like.sizes(), like.scalar_type());
  decode_palette(palette_layout_of(samples), memory_of_tensor(message), memory_of_tensor(samples));
  return samples;
}

MessageTag input_tag(int input, int64_t microbatch) {
  return {.kind = kInputMessage, .microbatch = microbatch, .tensor = input};
}

}  // namespace

// The message is never a view of the script's tensor, which only a holder of Python's lock may
// free.
at::Tensor input_message(const at::Tensor& samples) {
  const at::Tensor values = on_host(samples).contiguous();
  const PaletteLayout layout = palette_layout_of(values);
  if (layout.element_bytes <= 8 && layout.coded_bytes() < static_cast<int64_t>(values.nbytes())) {
    at::Tensor coded = at::empty({layout.coded_bytes()}, at::kByte);
    const std::span given(static_cast<const std::byte*>(values.const_data_ptr()), values.nbytes());
    if (encode_palette(layout, given, memory_of_tensor(coded))) {
      return coded;
    }
  }
  return at::empty({values.numel()}, values.scalar_type()).copy_(values.view({-1}));
}

InputStream::InputStream(Call& call, Communicator& communicator)
    : call_(call), communicator_(communicator) {
  for (InputRoute& route : std::exchange(call.input_routes, {})) {
    std::erase_if(route.microbatches,
                  [&call](int64_t each) { return call.microbatches.at(each).samples == 0; });
    if (route.rank == communicator.rank()) {
      arriving_inputs_ = route.inputs;
      arriving_microbatches_.insert(route.microbatches.begin(), route.microbatches.end());
    } else {
      routes_.push_back(std::move(route));
    }
  }
}

void InputStream::send_turn(std::size_t turn) {
  for (const InputRoute& route : routes_) {
    for (std::size_t i = 0; turn < route.microbatches.size() && i < route.inputs.size(); ++i) {
      const Call::Microbatch& part = call_.microbatches[route.microbatches[turn]];
      const at::Tensor& whole = call_.inputs.at(route.inputs[i]);
      communicator_.send(route.rank, input_tag(route.inputs[i], route.microbatches[turn]),
                         input_message(whole.narrow(0, part.first, part.samples)));
    }
  }
}

void InputStream::send_first() { send_turn(0); }

void InputStream::send_rest() {
  for (std::size_t turn = 1; turn < call_.microbatches.size(); ++turn) {
    send_turn(turn);
  }
}

void InputStream::await(int64_t microbatch) {
  if (arriving_microbatches_.erase(microbatch) == 0) {
    return;
  }
  Batch& batch = call_.microbatches[microbatch].batch;
  for (const int input : arriving_inputs_) {
    at::Tensor& samples = input == 0 ? batch.input : batch.extra.at(input - 1);
    samples = samples_in_message(
        on_host(communicator_.receive(kScriptRank, input_tag(input, microbatch), nullptr, nullptr)),
        samples);
  }
}

void InputStream::await_all() {
  while (!arriving_microbatches_.empty()) {
    await(*arriving_microbatches_.begin());
  }
}

}  // namespace millrace
