#include "millrace/train/between_processes.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <utility>

#include "millrace/base/error_text.h"
#include "millrace/base/file.h"
#include "millrace/checkpoint/safetensors.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/graph/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/train/coordination.h"

namespace millrace {
namespace {

constexpr uint8_t kGatherMessage = kFirstProcessKind;
constexpr uint8_t kBatchMessage = kFirstProcessKind + 1;
constexpr uint16_t kBatchLane = std::numeric_limits<uint16_t>::max();

constexpr std::size_t kMostErrorBytes = 1 << 16;

// A safetensors file: the groups' settings, NaN where unset, and then the batch.
at::Tensor encode_step(const StepInput& input) {
  const at::Tensor settings =
      at::empty({std::ssize(input.groups), std::ssize(kStepSettings)}, at::kDouble);
  auto* next = settings.data_ptr<double>();
  for (const OptimizerSettings& group : input.groups) {
    for (const auto member : kStepSettings) {
      *next++ = (group.*member).value_or(std::nan(""));
    }
  }
  std::vector<NamedTensor> tensors = {{"0", "", settings}};
  for (const at::Tensor& tensor : tensors_of(input.batch)) {
    tensors.push_back({std::to_string(tensors.size()), "", tensor});
  }
  const std::string bytes = encode_safetensors(tensors);
  at::Tensor message = at::empty({std::ssize(bytes)}, at::kByte);
  std::memcpy(message.data_ptr(), bytes.data(), bytes.size());
  return message;
}

StepInput decode_step(const at::Tensor& message) {
  const std::vector<NamedTensor> named = decode_safetensors(
      {static_cast<const char*>(message.data_ptr()), message.nbytes()}, "a batch of process 0");
  Tensors tensors(named.size());
  for (const NamedTensor& each : named) {
    tensors.at(std::stoul(each.name)) = each.tensor;
  }
  StepInput input{batch_of({tensors.begin() + 1, tensors.end()})};
  input.groups.resize(static_cast<std::size_t>(tensors.front().size(0)));
  const auto* next = tensors.front().const_data_ptr<double>();
  for (OptimizerSettings& group : input.groups) {
    for (const auto member : kStepSettings) {
      if (const double value = *next++; !std::isnan(value)) {
        group.*member = value;
      }
    }
  }
  return input;
}

}  // namespace

int first_rank_of(const World& world, int process) {
  int rank = 0;
  while (world.process_of(rank) != process) {
    ++rank;
  }
  return rank;
}

std::vector<NamedTensor> all_gather(World& world, const std::vector<NamedTensor>& own) {
  if (!world.spans_processes()) {
    return own;
  }
  std::vector<std::pair<std::string, std::string>> names;  // with their layers
  for (const NamedTensor& tensor : own) {
    names.emplace_back(tensor.name, tensor.layer);
  }
  const auto all_names = all_gather(world, names, kPatienceS);
  const std::unique_ptr<Communicator> communicator =
      world.communicator(world.local_ranks().front());
  int64_t number = 0;
  for (const NamedTensor& tensor : own) {
    const at::Tensor copy = tensor.tensor.clone();  // training may go on before it has left
    for (int process = 0; process < world.num_processes(); ++process) {
      if (process != world.process()) {
        communicator->send(first_rank_of(world, process), {kGatherMessage, 0, number}, copy);
      }
    }
    ++number;
  }
  std::vector<NamedTensor> all;
  for (int process = 0; process < world.num_processes(); ++process) {
    if (process == world.process()) {
      all.insert(all.end(), own.begin(), own.end());
      continue;
    }
    number = 0;
    for (const auto& [name, layer] : all_names[static_cast<std::size_t>(process)]) {
      all.push_back({name, layer,
                     communicator->receive(first_rank_of(world, process),
                                           {kGatherMessage, 0, number++}, nullptr, nullptr)});
    }
  }
  return all;
}

StateDict broadcast_tensors(World& world, const StateDict& tensors) {
  std::vector<NamedTensor> own;
  for (const auto& [name, tensor] : world.leads() ? tensors : StateDict()) {
    own.push_back({name, "", tensor.contiguous()});
  }
  return by_name(all_gather(world, own));
}

void in_process_0(World& world, const std::function<void()>& work) {
  try {
    if (world.leads()) {
      work();
    }
  } catch (...) {
    broadcast(world, to_text(error_of(std::current_exception()), kMostErrorBytes), kPatienceS);
    throw RecoverableError(std::current_exception());
  }
  if (const std::string text = broadcast(world, std::string(), kPatienceS); !text.empty()) {
    throw RecoverableError(error_from_text(text));
  }
}

std::optional<Error> first_failure(World& world, const FailureLog& log) {
  const std::optional<FailureLog::Entry> own = log.first();
  std::optional<std::pair<int64_t, std::string>> sent;  // step and error
  if (own) {
    sent.emplace(own->step, to_text(own->error, kMostErrorBytes));
  }
  FailureLog all;
  for (const auto& failure : all_gather(world, sent, kPatienceS)) {
    if (failure) {
      all.add(failure->first, error_from_text(failure->second));
    }
  }
  return all.first() ? std::optional(all.first()->error) : std::nullopt;
}

bool equal_everywhere(World& world, const Tensors& tensors) {
  if (!world.spans_processes()) {
    return true;
  }
  uint32_t sum = 0;
  for (const at::Tensor& tensor : tensors) {
    const at::Tensor dense = tensor.contiguous();
    if (dense.numel() > 0) {
      sum = crc32_of(dense.sizes().data(), dense.sizes().size() * sizeof(int64_t), sum);
      sum = crc32_of(dense.data_ptr(), dense.nbytes(), sum);
    }
  }
  return all_equal(world, sum, kPatienceS);
}

void broadcast_initial_weights(World& world, const Model& model) {
  std::vector<NamedTensor> named;
  Tensors tensors;
  std::string shapes;
  for (const auto& [name, tensor] : model.converted->tensors) {
    if (is_mapped(tensor.value)) {  // each process reads its own files, so compare a sample
      const std::size_t bytes = std::min<std::size_t>(tensor.value.nbytes(), 4096);
      shapes += std::to_string(crc32_of(tensor.value.const_data_ptr(), bytes));
      release_pages(tensor.value);
    } else {
      named.push_back({name, "", tensor.value});
      tensors.push_back(tensor.value);
    }
    shapes += fmt::format("{} {} {}\n", name, static_cast<int>(tensor.kind),
                          fmt::join(tensor.value.sizes(), " "));
  }
  if (!all_equal(world, crc32_of(shapes.data(), shapes.size()), kPatienceS)) {
    throw Error(ErrorCode::kInvalidArgument,
                "the processes were given models with different parameters; build the same model "
                "in every process, from the same weight files");
  }
  if (equal_everywhere(world, tensors)) {
    return;
  }
  const std::vector<NamedTensor> received =
      all_gather(world, world.leads() ? named : std::vector<NamedTensor>());
  for (std::size_t i = 0; !world.leads() && i < tensors.size(); ++i) {
    if (!tensors[i].equal(received[i].tensor)) {  // a constant may be an expanded view
      tensors[i].copy_(received[i].tensor);
    }
  }
}

SharedEpoch::SharedEpoch(BatchStream& stream, World* world, Use use,
                         std::function<void(const StepInput&)> check)
    : stream_(stream),
      world_(world),
      lane_(use == Use::kTraining ? kBatchLane : kBatchLane - 1),
      check_(std::move(check)),
      length_(stream.length()) {
  if (world_ != nullptr) {
    length_ = broadcast(world_, length_, kPatienceS);
    communicator_ = world_->communicator(world_->local_ranks().front())->on_lane(lane_);
  }
}

void SharedEpoch::begin(int64_t epoch, int64_t skipped) {
  if (!follows()) {
    attempt([&] { stream_.begin(epoch, skipped); });
  }
}

void SharedEpoch::attempt(const std::function<void()>& read) {
  try {
    if (!failure_) {
      read();
    }
  } catch (...) {
    failure_ = std::current_exception();
  }
}

void SharedEpoch::rethrow_failure() const {
  if (failure_) {
    std::rethrow_exception(failure_);
  }
}

// An undefined tensor ends the epoch.
void SharedEpoch::send(const at::Tensor& message) {
  ended_ = !message.defined();
  for (int process = 1; world_ != nullptr && process < world_->num_processes(); ++process) {
    communicator_->send(first_rank_of(*world_, process), {.kind = kBatchMessage, .lane = lane_},
                        message);
  }
}

bool SharedEpoch::ready(double timeout_s) {
  if (Arrived arrived;
      follows() && !arrived_ && communicator_->receive_any(lane_, timeout_s, arrived, nullptr)) {
    arrived_ = std::move(arrived);
  }
  return !follows() || arrived_.has_value();
}

std::optional<StepInput> SharedEpoch::next() {
  if (follows()) {
    if (!ready(kPatienceS) || !arrived_) {
      throw Error(ErrorCode::kTimeout, "process 0 has sent no batch for a day");
    }
    const at::Tensor message = std::move(arrived_->tensor);
    arrived_.reset();
    ended_ = !message.defined();
    return ended_ ? std::nullopt : std::optional(decode_step(message));
  }
  std::optional<StepInput> input;
  attempt([&] {
    std::optional<StepInput> read = stream_.next();
    if (read && check_) {
      check_(*read);
    }
    input = std::move(read);
  });
  if (world_ != nullptr) {
    send(input ? encode_step(*input) : at::Tensor());
  }
  return input;
}

void SharedEpoch::finish() {
  while (!ended_) {
    if (follows()) {
      next();
    } else {
      send({});
    }
  }
}

}  // namespace millrace
