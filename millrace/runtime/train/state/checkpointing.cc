#include "millrace/runtime/train/state/checkpointing.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <tuple>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/heap.h"
#include "millrace/base/host_name.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/device.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/state/session_save.h"

namespace millrace {
namespace {

std::string manifest_text(const CheckpointManifest& manifest) {
  return to_json(to_value(manifest), -1);
}

// What a process other than 0 has at `where`. Returns how that differs from `point`, if it does.
std::string open_own_copy(const std::string& where, ResumePoint& point) {
  try {
    if (const std::optional<std::string> path =
            where.empty() ? std::nullopt : find_checkpoint(where)) {
      auto reader = std::make_shared<CheckpointReader>(*path);
      if (reader->manifest() != point.manifest) {
        return fmt::format("{} (step {})", *path, reader->manifest().step);
      }
      point.reader = std::move(reader);
    }
  } catch (const Error& error) {
    return fmt::format("a damaged one ({})", error.what());
  }
  return "";
}

// The pieces of only those tensors, to be transferred in that order.
std::vector<StatePiece> pieces_in_order(Session& session, const std::vector<std::string>& names) {
  std::map<std::string, int64_t> places;
  for (const std::string& name : names) {
    places.emplace(name, std::ssize(places));
  }
  std::vector<StatePiece> pieces = session.state().pieces();
  std::erase_if(pieces,
                [&](const StatePiece& piece) { return !places.contains(piece.whole.name); });
  for (StatePiece& piece : pieces) {
    piece.order = places.at(piece.whole.name);
  }
  return pieces;
}

}  // namespace

std::string save_session(Session& session, const Model& model, const TrainConfig& config,
                         const std::string& dir, CheckpointManifest manifest) {
  SessionSave save(session, model, config, {.dir = dir, .manifest = std::move(manifest)});
  save.finish(session.world());
  return save.path();
}

std::optional<ResumePoint> find_resume_point(World* world, const std::string& where, bool strict) {
  ResumePoint point;
  if ((world == nullptr || world->leads()) && !where.empty()) {
    point.path = resolve_checkpoint(where);
    point.reader = std::make_shared<CheckpointReader>(point.path);
    point.manifest = point.reader->manifest();
  }
  point.path = broadcast(world, point.path, kPatienceS);
  if (point.path.empty()) {
    return std::nullopt;
  }
  if (world == nullptr) {
    return point;
  }
  const std::string manifest =
      broadcast(world, world->leads() ? manifest_text(point.manifest) : "", kPatienceS);
  std::string conflict;
  if (!world->leads()) {
    point.manifest = manifest_from(parse_json(manifest, point.path));
    if (const std::string other = open_own_copy(strict ? where : point.path, point);
        strict && !other.empty()) {
      conflict = fmt::format(
          "process {} on host {} finds another checkpoint than process 0: {} instead of {} (step "
          "{}). Remove that host's copy, so that it gets its share from process 0",
          world->process(), own_host_name(), other, point.path, point.manifest.step);
    }
  }
  for (const std::string& each : all_gather(world, conflict, kPatienceS)) {
    if (!each.empty()) {
      throw Error(ErrorCode::kInvalidArgument, each);
    }
  }
  return point;
}

bool load_session(Session& session, const ResumePoint& point) {
  const TransientMemory transient;
  session.state().keep_optimizer_state(point.manifest.tensors);
  TensorLoaders loaders = session.state().loaders();
  const CheckpointManifest& manifest = point.manifest;
  std::vector<TensorEntry> entries = manifest.tensors;
  ReplicaState replicas{manifest.replica_layout, {}};
  const bool fits = replicas.layout == session.replicas().layout();
  for (const TensorEntry& entry : manifest.replica_tensors) {
    entries.push_back(entry);
    if (fits && session.replicas().holds(entry.name)) {
      loaders[entry.name] = [&replicas, name = entry.name](const at::Tensor& tensor) {
        replicas.tensors.push_back({name, "", tensor});
      };
    }
  }
  auto ranges = session.state().held_ranges();
  std::vector<StatePiece> offered;
  for (const TensorEntry& entry : entries) {
    if (point.reader != nullptr && loaders.contains(entry.name)) {
      loaders.at(entry.name)(point.reader->read(entry.name, ranges[entry.name]));
    }
    if (session.world().leads()) {
      offered.push_back({{entry.name, entry.layer, entry.dtype, entry.shape},
                         std::ssize(offered),
                         {},
                         [&point, &entry] { return point.reader->read(entry.name); }});
    }
  }
  if (any_process(session.world(), point.reader == nullptr, kPatienceS)) {
    StateTransfer(session.world(), std::move(offered))
        .run(
            [&](const std::string& name) {
              return point.reader == nullptr && loaders.contains(name);
            },
            [&](const TensorEntry& entry, const at::Tensor& tensor) {
              loaders.at(entry.name)(tensor);
            });
  }
  return manifest.replica_tensors.empty() || (fits && session.replicas().load(replicas));
}

std::vector<StatePiece> take_state(Session& session) {
  std::vector<StatePiece> pieces = session.state().pieces();
  for (StatePiece& piece : pieces) {
    piece.values = [values = on_host(piece.values())] { return values; };
  }
  return pieces;
}

int64_t load_pieces(Session& session, std::vector<StatePiece> offered) {
  StateTransfer transfer(session.world(), std::move(offered));
  session.state().keep_optimizer_state(transfer.entries());
  const TensorLoaders loaders = session.state().loaders();
  transfer.run(
      [&](const std::string& name) { return loaders.contains(name); },
      [&](const TensorEntry& entry, const at::Tensor& tensor) { loaders.at(entry.name)(tensor); });
  return transfer.bytes_sent();
}

std::optional<Error> export_session(Session& session, const Model& model, const std::string& path,
                                    int64_t max_shard_bytes, const RunIdentity& identity) {
  const TransientMemory transient;
  World& world = session.world();
  std::optional<Error> failure;
  const auto attempt = [&](const std::function<void()>& write) {
    try {
      if (world.leads() && !failure) {
        write();
      }
    } catch (const Error& error) {
      failure = error;
    }
  };
  std::optional<WeightsExporter> exporter;
  attempt(
      [&] { exporter.emplace(model, path, max_shard_bytes, recorded_preprocessing(identity)); });
  StateTransfer(world, pieces_in_order(session, export_order(model)))
      .run([&](const std::string& /*name*/) { return exporter.has_value(); },
           [&](const TensorEntry& /*entry*/, const at::Tensor& tensor) {
             attempt([&] { exporter->write(tensor); });
           });
  attempt([&] { exporter->commit(); });
  const std::string message =
      broadcast(world, std::string(failure ? failure->what() : ""), kPatienceS);
  if (!failure && !message.empty()) {
    failure = Error(ErrorCode::kBadFile, "process 0 could not export the weights: " + message);
  }
  return failure;
}

void check_equal_weights(Session& session, const Plan& plan) {
  World& world = session.world();
  std::vector<std::tuple<std::string, int, uint32_t>> own;  // parameter, part and checksum
  for (const int rank : world.local_ranks()) {
    for (const int stage : plan.stages_of_rank(rank)) {
      const std::vector<int>& ranks = plan.stages[static_cast<std::size_t>(stage)].ranks;
      const auto place = static_cast<int>(std::ranges::find(ranks, rank) - ranks.begin());
      const HeldStage& held =
          session.ranks().held(stage, place / plan.parts_of(stage), place % plan.parts_of(stage));
      if (held.sharded != nullptr && held.sharded->shards_weights()) {
        continue;  // each value exists once
      }
      for (const ParameterSlot& slot : held.stage.slots()) {
        const at::Tensor values =
            on_host(held.versions.newest().narrow(0, slot.offset, slot.elements));
        own.emplace_back(slot.name, slot.is_shard() ? held.part : 0,
                         crc32_of(values.data_ptr(), values.nbytes()));
      }
    }
  }
  std::map<std::pair<std::string, int>, uint32_t> first;
  const auto all = all_gather(world, own, kPatienceS);
  for (std::size_t process = 0; process < all.size(); ++process) {
    for (const auto& [name, part, checksum] : all[process]) {
      if (first.try_emplace(std::pair(name, part), checksum).first->second != checksum) {
        throw Error(
            ErrorCode::kInvalidArgument,
            fmt::format("process {} starts from other values of {} than another replica; call "
                        "torch::manual_seed with one seed in all processes before making the model",
                        process, name));
      }
    }
  }
}

}  // namespace millrace
