// A session's tensors by their lasting names: collected from all ranks and processes, and put back.
#include <fmt/format.h>

#include <algorithm>
#include <iterator>
#include <map>
#include <mutex>
#include <set>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/split.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/session.h"

namespace millrace {
namespace {

// Above those of actions and engines.
constexpr uint8_t kStateMessage = 120;

const std::vector<RowRange> kWhole;

// Every named tensor of a stage: per parameter its weights, then what the optimizer keeps for it,
// with the rows of the whole that it is. Tensors that are no parameters (a layer's running
// statistics) join here.
template <typename Visit>
void visit_tensors(const HeldStage& held, const ShardedState::Whole& whole, const Visit& visit) {
  const WeightViews weights = held.stage.views(whole.weights);
  std::vector<WeightViews> states;
  for (const OptimizerBuffer& buffer : whole.state) {
    states.push_back(held.stage.views(buffer.tensor));
  }
  // Slots come layer by layer in stage order, like the views.
  std::size_t slot = 0;
  const std::vector<ParameterSlot>& slots = held.stage.slots();
  for (std::size_t l = 0; l < weights.size(); ++l) {
    for (std::size_t p = 0; p < weights[l].size(); ++p, ++slot) {
      const std::string& layer = slots[slot].layer;
      const std::string& name = slots[slot].name;
      const std::vector<RowRange>& rows = slots[slot].rows;
      visit(NamedTensor{name, layer, weights[l][p]}, rows);
      for (std::size_t i = 0; i < states.size(); ++i) {
        visit(NamedTensor{name + "/" + whole.state[i].name, layer, states[i][l][p]}, rows);
      }
      if (whole.updates.defined()) {
        visit(NamedTensor{name + "/updates", layer,
                          whole.updates.select(0, static_cast<int64_t>(slot))},
              kWhole);
      }
    }
  }
}

// What a stage has that is not sharded.
ShardedState::Whole all_of(const HeldStage& held) {
  return {held.versions.newest(), held.optimizer->state(), held.optimizer->updates()};
}

// Calls `take` with the name, shape, dtype and rows of each tensor of visit_tensors, and with what
// puts this replica's part of a value in place.
template <typename Take>
void visit_shards(HeldStage& held, const Take& take) {
  ShardedState& sharded = *held.sharded;
  const std::vector<ParameterSlot>& slots = held.stage.slots();
  const at::ScalarType dtype = sharded.weights().scalar_type();
  for (std::size_t slot = 0; slot < slots.size(); ++slot) {
    const std::string& parameter = slots[slot].name;
    take(parameter, slots[slot].shape, dtype, kWhole,
         [&](const at::Tensor& value) { sharded.load_weights(slot, value); });
    for (const OptimizerBuffer& buffer : held.optimizer->state()) {
      take(parameter + "/" + buffer.name, slots[slot].shape, dtype, kWhole,
           [&](const at::Tensor& value) { sharded.load_state(slot, value, buffer.tensor); });
    }
    if (held.optimizer->updates().defined()) {
      take(parameter + "/updates", at::IntArrayRef{}, at::kDouble, kWhole,
           [&](const at::Tensor& value) { sharded.load_updates(slot, *value.data_ptr<double>()); });
    }
  }
}

template <typename Visit>
void visit_buffers(HeldStage& held, const Visit& visit) {
  const std::vector<BufferSlot>& slots = held.stage.buffer_slots();
  for (std::size_t b = 0; b < slots.size(); ++b) {
    visit(NamedTensor{slots[b].name, slots[b].layer, held.buffers[b]}, kWhole);
  }
}

}  // namespace

std::vector<NamedTensor> Session::state() {
  average_buffers();
  const std::map<std::pair<int, int>, at::Tensor> settled = settle();
  std::map<int, ShardedState::Whole> whole = collect_shards();
  const int num_stages = setup_.plan.num_stages();
  const int num_parts = setup_.plan.split_parts;
  // What each stage has, as its replica 0 holds it: first the weights of all, then the buffers. Of
  // parts but the first only what they have alone.
  std::vector<std::vector<NamedTensor>> parts(static_cast<std::size_t>(2 * num_stages * num_parts));
  std::vector<std::string> lines;
  for (int p = 0; p < 2 * num_stages * num_parts; ++p) {
    const int part = p % num_parts;
    const int stage = p / num_parts % num_stages;
    const int rank = rank_of(stage, 0, part);
    if (!is_here(rank)) {
      continue;
    }
    HeldStage& own = held(stage, 0, part);
    std::set<std::string> copies;
    for (const ParameterSlot& slot : own.stage.slots()) {
      if (slot.is_copy) {
        copies.insert(slot.name);
      }
    }
    const auto add = [&](NamedTensor tensor, const std::vector<RowRange>& rows) {
      // A tied weight is listed by its owner's stage only.
      const std::string parameter = tensor.name.substr(0, tensor.name.rfind('/'));
      if ((part == 0 || !rows.empty()) && !copies.contains(tensor.name) &&
          !copies.contains(parameter)) {
        lines.push_back(fmt::format("{}\t{}\t{}", p, tensor.name, tensor.layer));
        parts[static_cast<std::size_t>(p)].push_back(std::move(tensor));
      }
    };
    if (p < num_stages * num_parts) {
      const auto found = settled.find({rank, stage});
      const auto collected = whole.find(stage);
      ShardedState::Whole all =
          collected == whole.end() ? all_of(own) : std::move(collected->second);
      if (found != settled.end()) {
        all.weights = found->second;
      }
      visit_tensors(own, all, add);
    } else {
      visit_buffers(own, add);
    }
  }
  if (world_->spans_processes()) {
    gather_state(parts, join(lines, "\n"));
  }
  if (num_parts > 1 && world_->leads()) {
    join_parts(parts);
  }
  std::vector<NamedTensor> tensors;
  for (std::vector<NamedTensor>& part : parts) {
    std::move(part.begin(), part.end(), std::back_inserter(tensors));
  }
  return tensors;
}

// Sharded stages whose replica 0 is here, by stage.
std::map<int, ShardedState::Whole> Session::collect_shards() {
  std::map<int, ShardedState::Whole> whole;
  std::mutex mutex;
  run([&](int rank) {
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      HeldStage& held = workers_[static_cast<std::size_t>(rank)]->held(stage);
      if (held.sharded == nullptr) {
        continue;
      }
      const std::vector<int>& ranks = setup_.plan.stages[static_cast<std::size_t>(stage)].ranks;
      const auto root = std::count_if(ranks.begin(), ranks.end(),
                                      [&](int other) { return other < ranks.front(); });
      ShardedState::Whole own = held.sharded->collect(static_cast<int>(root));
      if (held.replica == 0) {
        const std::lock_guard<std::mutex> lock(mutex);
        whole[stage] = std::move(own);
      }
    }
  });
  return whole;
}

// Leaves each stage's tensors whole, in the list of its part 0. `parts`: as state() has them, of
// all processes.
void Session::join_parts(std::vector<std::vector<NamedTensor>>& parts) const {
  const int num_parts = setup_.plan.split_parts;
  const std::vector<std::vector<int>> layers = stage_layers(setup_.plan, *setup_.model);
  for (std::size_t stage = 0; stage < layers.size(); ++stage) {
    const std::size_t first = stage * static_cast<std::size_t>(num_parts);
    std::map<std::string, std::vector<PartialTensor>> pieces;  // by name, in order of parts
    for (int part = 0; part < num_parts; ++part) {
      // Which rows another process's part has, the model says.
      const Stage own(*setup_.model, layers[stage], {part, num_parts});
      std::map<std::string, std::vector<RowRange>> rows;
      for (const ParameterSlot& slot : own.slots()) {
        rows[slot.name] = slot.rows;
      }
      for (const NamedTensor& each : parts[first + static_cast<std::size_t>(part)]) {
        const std::vector<RowRange>& of = rows.at(each.name.substr(0, each.name.find('/')));
        if (!of.empty() && each.tensor.dim() > 0) {
          pieces[each.name].push_back({each.tensor, of});
        }
      }
    }
    for (NamedTensor& each : parts[first]) {
      const auto found = pieces.find(each.name);
      if (found != pieces.end()) {
        each.tensor = joined(found->second);
      }
    }
    for (int part = 1; part < num_parts; ++part) {
      parts[first + static_cast<std::size_t>(part)].clear();
    }
  }
}

// Brings the other processes' tensors into the leading one's `parts`. `names`: of this process's, a
// line each.
void Session::gather_state(std::vector<std::vector<NamedTensor>>& parts, const std::string& names) {
  const std::vector<std::string> all = world_->exchange(names, kPatienceS);
  const std::unique_ptr<Communicator> own = world_->communicator(world_->local_ranks().front());
  if (!world_->leads()) {
    int64_t number = 0;
    for (const std::vector<NamedTensor>& part : parts) {
      for (const NamedTensor& tensor : part) {
        // A copy: training goes on before it has left.
        own->send(0, {kStateMessage, 0, number++}, tensor.tensor.clone());
      }
    }
    return;
  }
  for (int process = 1; process < world_->num_processes(); ++process) {
    const int from = first_rank_of(*world_, process);
    int64_t number = 0;
    for (const std::string& line : split(all[static_cast<std::size_t>(process)], '\n')) {
      const std::vector<std::string> words = split(line, '\t');
      if (words.size() == 3) {
        parts.at(static_cast<std::size_t>(std::stoi(words[0])))
            .push_back({words[1], words[2],
                        own->receive(from, {kStateMessage, 0, number++}, nullptr, nullptr)});
      }
    }
  }
}

std::vector<NamedTensor> Session::state_everywhere(const std::set<std::string>& names) {
  std::vector<NamedTensor> tensors = state();
  std::erase_if(tensors, [&](const NamedTensor& each) {
    return !world_->leads() || (!names.empty() && !names.contains(each.name));
  });
  return all_gather(*world_, tensors);
}

std::size_t Session::load(const StateDict& values) {
  std::set<std::string> found;
  const auto take = [&](const std::string& name, at::IntArrayRef shape, at::ScalarType dtype,
                        const std::vector<RowRange>& rows, const auto& put) {
    const auto value = values.find(name);
    if (value == values.end()) {
      return;
    }
    const at::Tensor own = rows_of(value->second, rows);
    if (!own.sizes().equals(shape) || own.scalar_type() != dtype) {
      throw Error(ErrorCode::kBadFile,
                  "tensor " + name + " has another shape or dtype than this model's");
    }
    put(own);
    found.insert(name);
  };
  const auto copy = [&](const NamedTensor& target, const std::vector<RowRange>& rows) {
    take(target.name, target.tensor.sizes(), target.tensor.scalar_type(), rows,
         [&](const at::Tensor& value) { target.tensor.copy_(value); });
  };
  for (const int rank : ranks_) {
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      HeldStage& own = workers_[static_cast<std::size_t>(rank)]->held(stage);
      if (own.sharded != nullptr) {
        visit_shards(own, take);
      } else {
        visit_tensors(own, all_of(own), copy);
      }
      visit_buffers(own, copy);
    }
  }
  return found.size();
}

}  // namespace millrace
