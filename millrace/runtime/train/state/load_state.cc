#include "millrace/runtime/train/state/load_state.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <map>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace {
namespace {

struct WritableTensor {
  std::vector<int64_t> shape;
  at::ScalarType dtype;
  TensorKind kind;  // optimizer state counts as a buffer
};

std::map<std::string, WritableTensor> writable_tensors(const Model& model,
                                                       const TrainConfig& config) {
  OptimizerState state = optimizer_state(config);
  state.buffers.insert(state.buffers.end(), state.omitted.begin(), state.omitted.end());
  const at::ScalarType dtype = model.dtype();
  std::map<std::string, WritableTensor> all;
  for (const LayerPtr& layer : model.layers) {
    for (const ParameterSpec& parameter : layer->parameters()) {
      const std::string name = layer->tensor_name(parameter.name);
      all[name] = {parameter.shape, dtype, TensorKind::kParameter};
      for (const std::string& buffer : state.buffers) {
        all[fmt::format("{}/{}", name, buffer)] = {parameter.shape, dtype, TensorKind::kBuffer};
      }
      if (state.counts_updates) {
        all[name + "/updates"] = {{}, at::kDouble, TensorKind::kBuffer};
      }
    }
    for (const BufferSpec& buffer : layer->buffers()) {
      all[layer->tensor_name(buffer.name)] = {
          buffer.shape, buffer.initial.defined() ? buffer.initial.scalar_type() : dtype,
          TensorKind::kBuffer};
    }
  }
  if (model.converted != nullptr) {
    for (const auto& [name, tensor] : model.converted->tensors_of_kind(TensorKind::kConstant)) {
      if (!is_mapped(tensor) && tensor.is_non_overlapping_and_dense()) {
        all[name] = {tensor.sizes().vec(), tensor.scalar_type(), TensorKind::kConstant};
      }
    }
  }
  return all;
}

}  // namespace

bool load_state(Session& session, const Model& model, const TrainConfig& config,
                const StateDict& values) {
  World& world = session.world();
  if (!any_process(session.world(), world.leads() && !values.empty(), kPatienceS)) {
    return false;
  }
  std::vector<StatePiece> pieces;
  StateDict constants;
  bool has_parameters = false;
  in_process_0(world, [&] {
    const std::map<std::string, WritableTensor> writable = writable_tensors(model, config);
    for (const auto& [name, given] : values) {
      const auto found = writable.find(name);
      if (found == writable.end()) {
        throw Error(ErrorCode::kInvalidArgument,
                    "the trainer has no writable tensor called " + in_quotes(name));
      }
      const WritableTensor& target = found->second;
      if (!given.defined() || !given.sizes().equals(target.shape)) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("{}: expected shape [{}], found [{}]", in_quotes(name),
                                fmt::join(target.shape, ", "), fmt::join(given.sizes(), ", ")));
      }
      at::Tensor value = given.detach().to(at::kCPU, target.dtype).contiguous();
      has_parameters = has_parameters || target.kind == TensorKind::kParameter;
      if (target.kind == TensorKind::kConstant) {
        constants[name] = std::move(value);
      } else {
        pieces.push_back(
            {entry_of({name, "", value}), std::ssize(pieces), {}, [value] { return value; }});
      }
    }
  });
  // A rule's own copies of the weights would pull the new ones back.
  if (session.has_rule() && any_process(session.world(), has_parameters, kPatienceS)) {
    session.replicas().restart_rules();
  }
  load_pieces(session, std::move(pieces));
  for (const auto& [name, value] : broadcast_tensors(world, constants)) {
    model.converted->tensor(name, TensorKind::kConstant).detach().copy_(value);
    for (const HeldStage* held : session.ranks().held_stages()) {
      held->stage.store().release_constants();  // a device's copies of the old values
    }
  }
  return true;
}

}  // namespace millrace
