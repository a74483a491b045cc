#include "millrace/cli/torch/links.h"

#include <fmt/format.h>

#include <cstdlib>
#include <filesystem>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/base/text.h"
#include "millrace/comm/engines.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/comm/launch/mpirun.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/train/membership.h"

namespace millrace::cli {
namespace {

constexpr double kTimeoutS = 60;

NetworkLevel measure_engine(const std::string& engine) {
  const ScratchFolder folder;
  const std::string file = folder.file("cluster.toml");
  LaunchPlan plan;
  plan.program = std::filesystem::canonical("/proc/self/exe").string();
  plan.argv = {"millrace", "doctor", "--measure", "--output", file};
  plan.num_processes = 2;
  plan.engine = engine;
  if (launch(plan) != 0) {
    throw Error(ErrorCode::kInterrupted, "interrupted while measuring the link");
  }
  return cluster_from(read_document(file)).levels.back();
}

}  // namespace

std::vector<EngineLink> measure_links_between_processes() {
  std::vector<EngineLink> links;
  for (const std::string& engine : built_engines()) {
    EngineLink link;
    link.engine = engine;
    try {
      link.level = measure_engine(engine);
    } catch (const Error& error) {
      if (error.code() == ErrorCode::kInterrupted) {
        throw;
      }
      link.failure = error.message();
    }
    links.push_back(std::move(link));
  }
  return links;
}

int measure_this_world(const std::string& cluster_file, const WorldPlace& place, Output& output) {
  Membership membership(place);
  // Who started this reads the file and has words of its own.
  const bool asked_by_us = place.board_fd >= 0 || std::getenv(kBoardPathVariable) != nullptr;
  if (!membership.leads() || asked_by_us) {
    output.silence();
  }
  try {
    membership.join(place.num_processes, kTimeoutS, "doctor");
    const Cluster cluster = measure_cluster(*membership.world(), machine_name());
    if (membership.leads()) {
      write_file_atomically(cluster_file, to_toml(to_value(cluster)));
    }
    membership.leave();
    const NetworkLevel& level = cluster.levels.back();
    output.text(fmt::format("{} processes over {}: {} and {}/s; written to {}\n",
                            place.num_processes, place.engine, format_seconds(level.latency_s),
                            format_bytes(level.bandwidth_bytes_per_s), cluster_file));
    Value value = Value::map();
    value.set("machine", Value::of(machine_name()));
    value.set("cluster", to_value(cluster));
    output.document(value);
    return 0;
  } catch (const Error& error) {
    if (membership.fail(error)) {
      return exit_status_of(error);
    }
    throw;
  }
}

}  // namespace millrace::cli
