#include "millrace/runtime/train/state/state_transfer.h"

#include <ATen/ops/empty.h>
#include <c10/util/accumulate.h>

#include <algorithm>
#include <map>
#include <memory>
#include <utility>

#include "millrace/comm/world_collectives.h"
#include "millrace/model/device.h"
#include "millrace/model/whole_parameter.h"
#include "millrace/runtime/checkpoint/safetensors.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

constexpr uint8_t kStateMessage = kFirstProcessKind + 2;
// Processes meet after at most so many bytes, or one larger tensor. That bounds what is in flight.
constexpr int64_t kRoundBytes = 8 << 20;

int64_t piece_bytes(const StatePiece& piece) {
  return piece_elements(piece) * static_cast<int64_t>(c10::elementSize(dtype_of(piece.whole)));
}

MessageTag state_tag(std::size_t tensor, std::size_t source) {
  return {kStateMessage, 0, static_cast<int64_t>(tensor << 24 | source)};
}

}  // namespace

std::vector<StridedRange> piece_ranges(const StatePiece& piece) {
  return piece.ranges.empty()
             ? std::vector<StridedRange>{{0, c10::multiply_integers(piece.whole.shape)}}
             : piece.ranges;
}

int64_t piece_elements(const StatePiece& piece) {
  int64_t elements = 0;
  for (const StridedRange& range : piece_ranges(piece)) {
    elements += range.elements();
  }
  return elements;
}

std::string describe_pieces(const std::vector<StatePiece>& pieces) {
  Value root = Value::map();
  Value& list = root.set("pieces", Value::list());
  for (const StatePiece& piece : pieces) {
    Value item = Value::map();
    item.set("whole", to_value(piece.whole));
    item.set("order", Value::of(piece.order));
    Value& ranges = item.set("ranges", Value::list());
    for (const StridedRange& range : piece.ranges) {
      for (const int64_t number : {range.begin, range.size, range.stride, range.count}) {
        ranges.push(Value::of(number));
      }
    }
    list.push(std::move(item));
  }
  return to_json(root, -1);
}

std::vector<StatePiece> pieces_from(const std::string& text) {
  const Document document = parse_json(text, "the tensors of another process");
  std::vector<StatePiece> pieces;
  for (Reader& item : Reader(document).objects("pieces")) {
    Reader whole = item.object("whole");
    pieces.push_back({tensor_entry_from(whole), item.integer("order")});
    const std::vector<int64_t> numbers = item.integers("ranges");
    for (std::size_t i = 0; i + 3 < numbers.size(); i += 4) {
      pieces.back().ranges.push_back({numbers[i], numbers[i + 1], numbers[i + 2], numbers[i + 3]});
    }
  }
  return pieces;
}

StateTransfer::StateTransfer(World& world, std::vector<StatePiece> offered) : world_(world) {
  std::vector<std::vector<StatePiece>> all;
  for (const std::string& text : all_gather(
           world, describe_pieces(world.spans_processes() ? offered : std::vector<StatePiece>()),
           kPatienceS)) {
    all.push_back(pieces_from(text));
  }
  all[static_cast<std::size_t>(world.process())] = std::move(offered);
  std::map<std::string, std::size_t> index;
  for (std::size_t process = 0; process < all.size(); ++process) {
    for (StatePiece& piece : all[process]) {
      const std::size_t tensor = index.try_emplace(piece.whole.name, index.size()).first->second;
      tensors_.resize(index.size());
      tensors_[tensor].push_back({static_cast<int>(process), std::move(piece)});
    }
  }
  std::ranges::stable_sort(tensors_, {},
                           [](const Sources& each) { return each.front().piece.order; });
  for (const Sources& sources : tensors_) {
    int64_t missing = stored_bytes(sources.front().piece.whole);
    for (const Source& source : sources) {
      missing -= piece_bytes(source.piece);
    }
    MILLRACE_CHECK(missing == 0,
                   "the pieces of " + sources.front().piece.whole.name + " do not add up");
  }
}

std::vector<TensorEntry> StateTransfer::entries() const {
  std::vector<TensorEntry> all;
  for (const Sources& sources : tensors_) {
    all.push_back(sources.front().piece.whole);
  }
  return all;
}

bool StateTransfer::is_wanted(std::size_t tensor, int process) const {
  return wanted_[static_cast<std::size_t>(process)].at(tensor) != 0;
}

void StateTransfer::run(const std::function<bool(const std::string& name)>& wants,
                        const std::function<void(const TensorEntry&, const at::Tensor&)>& take) {
  std::vector<uint8_t> own;
  for (const Sources& sources : tensors_) {
    own.push_back(wants(sources.front().piece.whole.name) ? 1 : 0);
  }
  wanted_ = all_gather(world_, own, kPatienceS);
  const std::unique_ptr<Communicator> communicator =
      world_.communicator(world_.local_ranks().front());
  for (std::size_t begin = 0, end = 0; begin < tensors_.size(); begin = end) {
    for (int64_t bytes = 0; end < tensors_.size(); ++end) {
      bytes += stored_bytes(tensors_[end].front().piece.whole);
      if (end > begin && bytes > kRoundBytes) {
        break;
      }
      prepare(end);
    }
    // Slow work lies before this meeting or after the sends, so no receive waits for a disk.
    barrier(world_, kPatienceS);
    for (std::size_t tensor = begin; tensor < end; ++tensor) {
      send(tensor, *communicator);
    }
    for (std::size_t tensor = begin; tensor < end; ++tensor) {
      if (is_wanted(tensor, world_.process())) {
        take(tensors_[tensor].front().piece.whole, assemble(tensor, *communicator));
      }
      for (Source& source : tensors_[tensor]) {
        source.values.reset();
      }
    }
  }
  barrier(world_, kPatienceS);  // now the offered tensors may change
}

void StateTransfer::prepare(std::size_t tensor) {
  const bool wanted = std::ranges::any_of(
      wanted_, [tensor](const std::vector<uint8_t>& each) { return each.at(tensor) != 0; });
  for (Source& source : tensors_[tensor]) {
    if (wanted && source.process == world_.process()) {
      source.values = on_host(source.piece.values()).contiguous();
    }
  }
}

void StateTransfer::send(std::size_t tensor, Communicator& communicator) {
  for (std::size_t i = 0; i < tensors_[tensor].size(); ++i) {
    const Source& source = tensors_[tensor][i];
    const int64_t bytes = piece_bytes(source.piece);
    for (int process = 0; bytes > 0 && process < world_.num_processes(); ++process) {
      if (process == source.process || !is_wanted(tensor, process)) {
        continue;
      }
      bytes_sent_ += bytes;
      if (source.process == world_.process()) {
        communicator.send(first_rank_of(world_, process), state_tag(tensor, i),
                          source.values.view({-1}).view(at::kByte));
      }
    }
  }
}

at::Tensor StateTransfer::assemble(std::size_t tensor, Communicator& communicator) {
  const Sources& sources = tensors_[tensor];
  const TensorEntry& entry = sources.front().piece.whole;
  if (sources.front().process == world_.process() && sources.front().piece.ranges.empty()) {
    return sources.front().values.view(entry.shape);
  }
  at::Tensor whole = at::empty(entry.shape, dtype_of(entry));
  for (std::size_t i = 0; i < sources.size(); ++i) {
    const Source& source = sources[i];
    const int64_t bytes = piece_bytes(source.piece);
    if (bytes == 0) {
      continue;
    }
    const at::Tensor values = source.process == world_.process()
                                  ? source.values
                                  : communicator.receive(first_rank_of(world_, source.process),
                                                         state_tag(tensor, i), nullptr, nullptr);
    MILLRACE_CHECK(static_cast<int64_t>(values.nbytes()) == bytes, entry.name);
    copy_to_whole(whole, piece_ranges(source.piece), values.view({-1}).view(whole.scalar_type()));
  }
  return whole;
}

}  // namespace millrace
