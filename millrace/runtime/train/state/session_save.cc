#include "millrace/runtime/train/state/session_save.h"

#include <ATen/ops/aminmax.h>
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cmath>
#include <limits>
#include <map>
#include <tuple>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/heap.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/whole_parameter.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/state/state_parts.h"

namespace millrace {
namespace {

// Whether the values are finite, the pieces, and the checksums of their slices.
using SaveReceipt = std::tuple<bool, std::string, TensorChecksums>;

constexpr std::chrono::milliseconds kReceiptPollInterval{25};
constexpr double kLeastReceiptGraceS = 2;
constexpr int64_t kReplicaOrder = std::numeric_limits<int64_t>::max();  // after the shared state

std::map<std::string, std::string> tied_aliases(const Model& model) {
  std::map<std::string, std::string> aliases;
  if (model.converted != nullptr) {
    for (const auto& [name, tensor] : model.converted->tensors) {
      for (const std::string& alias : tensor.state_names) {
        aliases[alias] = name;
      }
    }
    return aliases;
  }
  std::map<std::string, const Layer*> layers;
  for (const LayerPtr& layer : model.layers) {
    layers[layer->name()] = layer.get();
    for (const BorrowedParameter& borrowed : layer->borrowed()) {
      aliases[layer->tensor_name(borrowed.name)] =
          layers.at(borrowed.layer)->tensor_name(borrowed.name);
    }
  }
  return aliases;
}

// Buffers may hold infinities on purpose, as masks and minima do.
bool has_finite_values(const at::Tensor& tensor, bool allows_infinity) {
  if (!tensor.is_floating_point() || tensor.numel() == 0) {
    return true;
  }
  const auto [least, most] = at::aminmax(tensor);
  return std::ranges::none_of(
      std::array{least.item<double>(), most.item<double>()},
      [&](double value) { return std::isnan(value) || (std::isinf(value) && !allows_infinity); });
}

// Tensors without a layer are a replica's own.
void add_to_manifest(std::vector<TensorEntry> entries, CheckpointManifest& manifest) {
  std::set<std::string> shared;
  for (TensorEntry& entry : entries) {
    const bool of_replica = entry.layer.empty();
    if (!of_replica) {
      shared.insert(entry.name);
    }
    (of_replica ? manifest.replica_tensors : manifest.tensors).push_back(std::move(entry));
  }
  std::erase_if(manifest.aliases, [&shared](const auto& alias) {
    return shared.contains(alias.first) || !shared.contains(alias.second);
  });
}

void set_slice_checksums(const TensorChecksums& checksums, std::vector<TensorEntry>& entries) {
  for (TensorEntry& entry : entries) {
    for (TensorSlice& slice : entry.slices) {
      slice.crc32 = checksums.at(slice.key);
    }
  }
}

}  // namespace

SessionSave::SessionSave(const StepBackend& backend, const Model& model, const TrainConfig& config,
                         SaveRequest request)
    : step_(request.manifest.step),
      recovers_(backend.recovers()),
      requires_finite_(config.on_nonfinite != "continue"),
      memory_(request.memory) {
  const TransientMemory transient;
  World& world = backend.world();
  const std::vector<std::string> names = parameter_names(model);
  parameters_.insert(names.begin(), names.end());
  if (world.leads()) {
    request.manifest.aliases = tied_aliases(model);
    user_tensors_ = request.user_tensors;
    data_tensors_ = model.data_tensors;  // constant, so they need no copy
    attempt([&] { writer_.emplace(request.dir, request.manifest, config.keep_checkpoints); });
  }
  throw_any_failure(world);
  path_ = broadcast(world, writer_ ? writer_->path() : std::string(), kPatienceS);
  find_shared_folder(world);

  std::vector<StatePiece> pieces = backend.read_state(/*divides=*/parts_.has_value());
  const ReplicaState replicas = backend.replica_state();
  if (writer_) {
    writer_->edit([&](CheckpointManifest& manifest) { manifest.replica_layout = replicas.layout; });
  }
  for (const NamedTensor& each : replicas.tensors) {
    pieces.push_back({entry_of(each), kReplicaOrder, {}, [&each] { return each.tensor; }});
  }
  if (parts_ &&
      std::cmp_greater(all_reduce(world, most_tensor_slices(pieces), std::plus<>(), kPatienceS),
                       kMaxTensorSlices)) {
    use_single_writer(fmt::format("a tensor could have more than {} slices", kMaxTensorSlices));
  }
  if (parts_) {
    take_own_part(world, pieces, request);
  } else {
    take_whole_state(world, std::move(pieces), request);
  }
  if (!in_background_) {
    attempt([this] { finish_files(); });
  } else if (parts_ || writer_) {
    thread_ = std::thread([this] { run_in_background(); });
  }
}

SessionSave::~SessionSave() {
  ending_ = Ending::kAbandoned;
  if (thread_.joinable()) {
    thread_.join();
  }
}

// The folder's name is random, so a host without the file system has no such folder.
void SessionSave::find_shared_folder(World& world) {
  if (!world.spans_processes()) {
    return;
  }
  const std::string folder =
      broadcast(world, writer_ ? writer_->hidden_path() : std::string(), kPatienceS);
  parts_.emplace(folder, world.process(), world.num_processes()).try_to_create_own();
  barrier(world, kPatienceS);
  if (!broadcast(world, world.leads() && parts_->has_all_parts(), kPatienceS)) {
    use_single_writer("not all processes can write to its folder");
  }
}

void SessionSave::use_single_writer(const std::string& reason) {
  parts_->remove_own();
  parts_.reset();
  note_ = "process 0 writes checkpoints alone while training waits, because " + reason;
}

void SessionSave::take_own_part(World& world, const std::vector<StatePiece>& pieces,
                                const SaveRequest& request) {
  std::vector<TensorEntry> own;
  for (const StatePiece& piece : pieces) {
    for (const RangeSlice& each : stored_slices(piece, world.process())) {
      own.push_back({each.slice.key, piece.whole.layer, piece.whole.dtype, each.slice.shape});
    }
  }
  own_pieces_ = describe_pieces(pieces);
  choose_background(world, own, request);
  attempt([&] {
    own_part_.emplace(parts_->own().string(), own);
    for (const StatePiece& piece : pieces) {
      const at::Tensor values = piece.values();
      for (const RangeSlice& each : stored_slices(piece, world.process())) {
        take(piece.whole, piece.ranges.empty() ? values : elements_in(values, each.source));
      }
    }
  });
}

void SessionSave::take_whole_state(World& world, std::vector<StatePiece> pieces,
                                   const SaveRequest& request) {
  StateTransfer transfer(world, std::move(pieces));
  std::vector<TensorEntry> own;
  if (writer_) {
    own = transfer.entries();
    writer_->edit([&](CheckpointManifest& manifest) { add_to_manifest(own, manifest); });
  }
  choose_background(world, own, request);
  transfer.run([&world](const std::string& /*name*/) { return world.leads(); },
               [this](const TensorEntry& entry, const at::Tensor& tensor) {
                 attempt([&] { take(entry, tensor); });
               });
}

void SessionSave::choose_background(World& world, const std::vector<TensorEntry>& own,
                                    const SaveRequest& request) {
  // If process 0 writes for the others, its copy would be the whole state.
  if (!request.may_copy || (world.spans_processes() && !parts_)) {
    memory_->release();
    return;
  }
  int64_t bytes = 0;
  attempt([&] {
    for (const TensorEntry& entry : own) {
      bytes += HostCopies::padded(stored_bytes(entry));
    }
    for (const auto& [name, tensor] : user_tensors_) {
      bytes += HostCopies::padded(static_cast<int64_t>(tensor.nbytes()));
    }
  });
  const bool fits = request.may_copy(bytes) && memory_->reserve(bytes);
  in_background_ = !any_process(world, !fits, kPatienceS);
  if (!in_background_) {
    memory_->release();
    return;
  }
  attempt([this] {
    for (auto& [name, tensor] : user_tensors_) {
      tensor = memory_->add(tensor);
    }
  });
}

// `values` are all or some elements of `whole`, and the next in this process's file.
void SessionSave::take(const TensorEntry& whole, const at::Tensor& values) {
  if (in_background_) {
    copies_.push_back({whole.name, whole.layer, memory_->add(values)});
  } else {
    write({whole.name, whole.layer, on_host(values)});
  }
}

void SessionSave::write(const NamedTensor& item) {
  const bool is_trained = parameters_.contains(item.name) ||
                          parameters_.contains(item.name.substr(0, item.name.rfind('/')));
  finite_ = finite_ && (item.layer.empty() || has_finite_values(item.tensor, !is_trained));
  if (!finite_ && requires_finite_) {
    throw Error(
        ErrorCode::kDiverged,
        fmt::format("{} is not finite after step {}: training has diverged. It was not "
                    "saved, and earlier checkpoints are intact; try a smaller lr or clip_norm",
                    item.name, step_));
  }
  bytes_written_ += static_cast<int64_t>(item.tensor.nbytes());
  if (parts_) {
    own_part_->write(item.tensor);
  } else {
    writer_->write(item.tensor);
  }
}

void SessionSave::finish_files() {
  if (writer_) {
    writer_->write_user_tensors(user_tensors_);
    writer_->write_data_tensors(data_tensors_);
    for (const StateDict* tensors : {&user_tensors_, &data_tensors_}) {
      for (const auto& [name, tensor] : *tensors) {
        bytes_written_ += static_cast<int64_t>(tensor.nbytes());
      }
    }
  }
  receipt_ = value_bytes::encode(
      SaveReceipt(finite_, own_pieces_, parts_ ? own_part_->finish() : TensorChecksums()));
}

void SessionSave::run_in_background() {
  const double start_s = monotonic_s();
  attempt([this] {
    for (const NamedTensor& item : copies_) {
      write(item);
    }
    finish_files();
  });
  copies_.clear();
  memory_->clear();
  if (!parts_) {
    attempt([this] { commit({receipt_}); });
    return;
  }
  attempt([this] { parts_->write_receipt(receipt_); });
  if (has_failed()) {
    parts_->remove_own();
  } else if (writer_) {
    commit_when_complete(std::max(kLeastReceiptGraceS, monotonic_s() - start_s));
  }
}

// If this gives up, finish() can still commit.
void SessionSave::commit_when_complete(double grace_s) {
  const double start_s = monotonic_s();
  try {
    while (ending_ != Ending::kFinished &&
           monotonic_s() - start_s < (ending_ == Ending::kAbandoned ? grace_s : kPatienceS)) {
      if (const auto receipts = parts_->read_receipts()) {
        commit(*receipts);
        return;
      }
      parts_->check_parts();
      std::this_thread::sleep_for(kReceiptPollInterval);
    }
  } catch (const std::exception&) {
    // Ranked after the error for which a process has removed its part.
    failures_.add(step_ + 1, error_of(std::current_exception()));
  }
}

void SessionSave::commit(const std::vector<std::string>& receipts) {
  bool finite = true;
  std::vector<std::vector<StatePiece>> by_process;
  TensorChecksums checksums;
  for (const std::string& bytes : receipts) {
    auto [is_finite, pieces, own_checksums] = value_bytes::decode<SaveReceipt>(bytes);
    finite = finite && is_finite;
    if (parts_) {
      by_process.push_back(pieces_from(pieces));
      checksums.merge(own_checksums);
    }
  }
  if (parts_) {
    std::vector<TensorEntry> entries = sliced_entries(by_process);
    set_slice_checksums(checksums, entries);
    parts_->check_parts();
    parts_->remove_receipts();
    writer_->edit(
        [&](CheckpointManifest& manifest) { add_to_manifest(std::move(entries), manifest); });
  }
  writer_->commit(finite);
  committed_ = true;
}

void SessionSave::finish(World& world) {
  ending_ = Ending::kFinished;
  if (thread_.joinable()) {
    thread_.join();
  }
  world.counters().add(Counter::kCheckpointBytesWritten, bytes_written_);
  throw_any_failure(world);
  if (broadcast(world, is_committed(), kPatienceS)) {
    return;
  }
  const std::vector<std::string> receipts =
      parts_ ? gather(world, receipt_, kPatienceS) : std::vector<std::string>(1, receipt_);
  if (writer_) {
    attempt([&] { commit(receipts); });
  }
  throw_any_failure(world);
}

void SessionSave::attempt(const std::function<void()>& work) {
  try {
    if (!has_failed()) {
      work();
    }
  } catch (const std::exception&) {
    failures_.add(step_, error_of(std::current_exception()));
  }
}

void SessionSave::throw_any_failure(World& world) const {
  if (const std::optional<Error> failure = first_failure(world, failures_)) {
    if (recovers_) {
      throw RecoverableError(*failure);
    }
    throw Error(*failure);
  }
}

}  // namespace millrace
