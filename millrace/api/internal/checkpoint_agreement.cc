#include "millrace/api/internal/checkpoint_agreement.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <optional>
#include <tuple>
#include <vector>

#include "millrace/api/internal/checkpoint_copy.h"
#include "millrace/api/internal/run_setup.h"
#include "millrace/base/host_name.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/state/identity.h"
#include "millrace/runtime/train/state/lineage.h"

namespace millrace::internal {
namespace {

// What one process finds on its disk.
struct FoundCheckpoint {
  int process = 0;
  std::string host{};
  std::string where{};   // the path to resume from; empty: it does not resume
  std::string path{};    // of the checkpoint there; empty: there is none
  std::string damage{};  // why its manifest cannot be read; the following fields are then unset
  int64_t step = 0;
  int64_t epoch = 0;
  std::string lineage{};
  std::string settings{};  // a digest of these
  std::string manifest{};  // a digest of it

  auto fields() {
    return std::tie(process, host, where, path, damage, step, epoch, lineage, settings, manifest);
  }
  bool is_readable() const { return !path.empty() && damage.empty(); }
  std::string folder_name() const { return std::filesystem::path(path).filename(); }
  std::string holder() const { return fmt::format("process {} on host {}", process, host); }
  std::string described() const { return fmt::format("{} (step {})", path, step); }
};

FoundCheckpoint look_for_checkpoint(int process, const std::string& where) {
  FoundCheckpoint found{.process = process, .host = own_host_name(), .where = where};
  try {
    found.path = where.empty() ? "" : find_checkpoint(where).value_or("");
    if (!found.path.empty()) {
      const CheckpointManifest manifest =
          manifest_from(read_document(std::filesystem::path(found.path) / kManifestFile));
      found.step = manifest.step;
      found.epoch = manifest.epoch;
      found.lineage = lineage_of(manifest);
      found.settings = settings_digest(manifest.identity);
      found.manifest = digest_of(to_json(to_value(manifest), -1));
    }
  } catch (const Error& error) {
    found.damage = error.what();
  }
  return found;
}

std::vector<FoundCheckpoint> gather_found(World& world, FoundCheckpoint own) {
  const auto sent = std::apply([](auto&... each) { return std::tuple(each...); }, own.fields());
  std::vector<FoundCheckpoint> all;
  for (const auto& fields : all_gather(world, sent, kPatienceS)) {
    all.emplace_back().fields() = fields;
  }
  return all;
}

// Earlier releases recorded no lineage, so there equal settings stand for the same run.
bool is_state_of_run(const FoundCheckpoint& earlier, const FoundCheckpoint& later) {
  if (earlier.lineage.empty()) {
    return earlier.settings == later.settings;
  }
  return leads_to(earlier.lineage, earlier.step, later.lineage, later.step);
}

// Of equally new ones, that of the first process. Null if no process has a readable one.
const FoundCheckpoint* newest_checkpoint(const std::vector<FoundCheckpoint>& all) {
  const FoundCheckpoint& newest = *std::ranges::max_element(all, {}, [](const auto& each) {
    return std::tuple(each.is_readable(), each.step, each.epoch, each.lineage.size());
  });
  return newest.is_readable() ? &newest : nullptr;
}

// The names of checkpoint folders sort by step.
void check_damaged_are_older(const std::vector<FoundCheckpoint>& all,
                             const FoundCheckpoint* newest) {
  for (const FoundCheckpoint& each : all) {
    if (!each.damage.empty() &&
        (newest == nullptr || each.path.empty() || each.folder_name() > newest->folder_name())) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("{} has a checkpoint that may be the newest, but cannot read it "
                              "({}); repair it, or remove {} there",
                              each.holder(), each.damage, each.where));
    }
  }
}

void check_others_are_older(const std::vector<FoundCheckpoint>& all, const FoundCheckpoint& newest,
                            bool repeats) {
  for (const FoundCheckpoint& each : all) {
    if (!each.is_readable() || each.manifest == newest.manifest) {
      continue;
    }
    // A path that names one checkpoint must mean the same on every host.
    const bool is_named = each.path == each.where || newest.path == newest.where;
    const bool is_older = is_state_of_run(each, newest);
    if (is_older && repeats && !is_named) {
      continue;
    }
    const auto& [first, second] =
        each.process < newest.process ? std::tie(each, newest) : std::tie(newest, each);
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} finds another checkpoint than {}: {} instead of {}{}",
                            second.holder(), first.holder(), second.described(), first.described(),
                            is_older ? ". Remove the older one, or use --resume auto"
                                     : ", and neither continues the other. Remove the one that you "
                                       "do not want to resume"));
  }
}

}  // namespace

AgreedCheckpoint agree_on_checkpoint(World& world, const std::string& run_dir,
                                     const std::string& resume, bool is_restart) {
  const std::string where = resume == "auto" && !run_dir.empty() ? run_dir : resume;
  const std::vector<FoundCheckpoint> all =
      gather_found(world, look_for_checkpoint(world.process(), where));
  const FoundCheckpoint& first = all.front();
  const FoundCheckpoint& own = all.at(static_cast<std::size_t>(world.process()));
  if (!first.damage.empty()) {
    return {};  // process 0 reports it when it loads the checkpoint
  }
  const FoundCheckpoint* newest = newest_checkpoint(all);
  check_damaged_are_older(all, newest);
  if (newest == nullptr) {
    return {};
  }
  if (first.where.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} resumes from the checkpoint {}, but process 0 starts a new run; "
                            "give every process the same resume, such as \"auto\"",
                            newest->holder(), newest->described()));
  }
  check_others_are_older(all, *newest,
                         broadcast(world, resume == "auto" || is_restart, kPatienceS));
  AgreedCheckpoint agreed{.own_path = own.manifest == newest->manifest ? own.path : ""};
  if (newest != &first) {
    const std::string copy = copy_checkpoint_to_process_0(world, newest->process, where, own.path);
    agreed.own_path = world.leads() ? copy : agreed.own_path;
    agreed.note = fmt::format("{} had the newest checkpoint, {}; it was copied to {}",
                              newest->holder(), newest->described(), first.holder());
  }
  return agreed;
}

}  // namespace millrace::internal
