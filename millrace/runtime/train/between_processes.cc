#include "millrace/runtime/train/between_processes.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <map>
#include <set>
#include <utility>

#include "millrace/base/error_text.h"
#include "millrace/base/file.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

constexpr uint8_t kGatherMessage = kFirstProcessKind;
constexpr std::size_t kMostErrorBytes = 1 << 16;

uint32_t checksum_with_shape(const at::Tensor& tensor, uint32_t sum = 0) {
  const at::Tensor dense = tensor.cpu().contiguous();
  if (dense.numel() > 0) {
    sum = crc32_of(dense.sizes().data(), dense.sizes().size() * sizeof(int64_t), sum);
    sum = crc32_of(dense.data_ptr(), dense.nbytes(), sum);
  }
  return sum;
}

// The indices of the tensors that differ from process 0's in any process.
std::set<std::size_t> differing_tensors(World& world, const Tensors& tensors) {
  std::vector<uint32_t> sums;
  for (const at::Tensor& tensor : tensors) {
    sums.push_back(checksum_with_shape(tensor));
  }
  std::set<std::size_t> differing;
  for (const std::vector<uint32_t>& others : gather(world, sums, kPatienceS)) {
    for (std::size_t i = 0; i < sums.size(); ++i) {
      if (others.at(i) != sums[i]) {
        differing.insert(i);
      }
    }
  }
  return broadcast(world, differing, kPatienceS);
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
  StateDict all;
  std::map<std::string, std::pair<at::ScalarType, std::vector<int64_t>>> types;  // with shapes
  for (const auto& [name, tensor] : world.leads() ? tensors : StateDict()) {
    all[name] = tensor.contiguous();
    types[name] = {tensor.scalar_type(), tensor.sizes().vec()};
  }
  if (!world.spans_processes()) {
    return all;
  }
  for (const auto& [name, type] : broadcast(world, types, kPatienceS)) {
    const at::Tensor value =
        world.leads() ? all.at(name).detach().cpu() : at::empty(type.second, type.first);
    if (value.numel() > 0) {
      world.broadcast_tensor(value, 0);
    }
    all.emplace(name, value);
  }
  return all;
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
    sum = checksum_with_shape(tensor, sum);
  }
  return all_equal(world, sum, kPatienceS);
}

void broadcast_initial_weights(World& world, const Model& model) {
  Tensors tensors;
  std::string shapes;
  for (const auto& [name, tensor] : model.converted->tensors) {
    if (!is_mapped(tensor.value)) {  // the others are read-only; see check_same_mapped_weights()
      tensors.push_back(tensor.value);
    }
    shapes += fmt::format("{} {} {} {} {}\n", name, static_cast<int>(tensor.kind),
                          is_mapped(tensor.value), static_cast<int>(tensor.value.scalar_type()),
                          fmt::join(tensor.value.sizes(), " "));
  }
  if (!all_equal(world, crc32_of(shapes.data(), shapes.size()), kPatienceS)) {
    throw Error(ErrorCode::kInvalidArgument,
                "the processes were given models with different parameters; build the same model "
                "in every process, from the same weight files");
  }
  for (const std::size_t i : differing_tensors(world, tensors)) {
    const at::Tensor& own = tensors[i];
    const at::Tensor value = world.leads() ? own.contiguous() : own.new_empty(own.sizes());
    world.broadcast_tensor(value, 0);
    if (!world.leads() && !own.equal(value)) {  // a constant may be an expanded view
      own.copy_(value);
    }
  }
}

}  // namespace millrace
