// Operators and the ways to split them over devices. With task_cost.h and task_graph.h, this is the
// cost model of layer splits, for the planner and the simulator alike. Plain values and pure
// functions.
//
// Source: "Beyond Data and Model Parallelism for Deep Neural Networks" (FlexFlow), SysML 2019,
// sections 3 and 4: the dimensions of an operator's output that can be split are those of samples,
// attributes (places in a sample: tokens, rows and columns) and parameters (channels); a
// configuration has a degree for each, equal parts, and a device a part; a strategy is a
// configuration an operator.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/core/cluster.h"
#include "millrace/core/layer_split.h"
#include "millrace/core/profile.h"

namespace millrace::internal {

// Those of a LayerSplit.
struct Degrees {
  int samples = 1;
  int rows = 1;
  int channels = 1;
  int columns = 1;
  int sequence = 1;
  bool operator==(const Degrees&) const = default;
};

constexpr int num_parts(const Degrees& degrees) {
  return degrees.samples * degrees.sequence * degrees.rows * degrees.columns * degrees.channels;
}

// One operator's. Parts are numbered as the tasks of a LayerSplit.
struct Configuration {
  Degrees degrees{};
  int first = 0;               // part k is on device (first + k) mod num_devices
  std::vector<int> devices{};  // or here, where it is not empty; all different
  // Every device holds all weights. Its channels, if it has several, are copies of the operator.
  bool weights_everywhere = false;

  int device(int part, int num_devices) const {
    return devices.empty() ? (first + part) % num_devices : devices[part];
  }
  int tiles() const { return num_parts(degrees) / degrees.channels; }
  bool operator==(const Configuration&) const = default;
};
using Strategy = std::vector<Configuration>;

struct SoapOperator {
  std::vector<int> layers;  // of the profile, consecutive
  LayerProfile profile;     // of all of them
  double input_bytes = 0;
  double entering_bytes = 0;           // the part of them that comes from other stages
  double gathered_bytes = 0;           // by the ranks that divide its channels
  bool leaves = false;                 // its output goes to the loss or to another stage
  std::vector<Configuration> choices;  // from device 0; in a group, the first is replicated
};

struct SoapEdge {
  int from = 0;
  int to = 0;
  auto operator<=>(const SoapEdge&) const = default;
};

// Between two devices, in one direction.
struct LinkSpeed {
  double bandwidth_bytes_per_s = 0;
  double latency_s = 0;
  double reduce_bandwidth_bytes_per_s = 0;  // the same for a ring that reduces, where measured
  double reduce_latency_s = -1;             // of a whole reduction; below 0: latency_s a message

  // Seconds to hand over `bytes`.
  double transfer_s(double bytes) const;
  // Seconds that the link is busy in a ring of `members` that reduces `bytes`.
  double reduce_s(double bytes, int members) const;
};

struct SoapProblem {
  int num_devices = 1;
  // The devices are a tensor-parallel group, whose ranks wait for their transfers and reductions.
  // Otherwise they are replicas of stages, which compute meanwhile.
  bool is_group = false;
  int64_t samples = 1;
  int most_samples = 1;  // parts along that dimension
  Cluster cluster;
  double copy_s_per_byte = 0;  // in a group; see part_time.h
  double tick_s = 0;  // durations of tasks are rounded to whole ticks, a power of two of seconds
  std::vector<double> speeds;              // of each device
  std::vector<SoapOperator> operators;     // in an order that respects the edges
  std::vector<SoapEdge> edges;             // ascending
  std::vector<std::vector<int>> incoming;  // edges of each operator
  std::vector<std::vector<int>> outgoing;
  std::vector<LinkSpeed> link_speeds;
  std::vector<uint16_t> link_of;  // [from, to]: index into link_speeds

  const LinkSpeed& link(int from, int to) const {
    return link_speeds[link_of[static_cast<std::size_t>(from) * num_devices + to]];
  }
};

// Stages and replicas, which split only samples: no further than there are samples, unless an
// imported profile says one. Where the graph would have more than `most_tasks` tasks in data
// parallel, neighbours on a chain become one operator.
SoapProblem soap_problem(const Profile& profile, const Cluster& cluster, int workers,
                         int64_t most_tasks = 1 << 17);

// The `layers` of one stage on devices 0..parts-1, an operator each. The choices are those that the
// runtime executes, and whose parts are a power of two or divide `parts`. Speeds are relative to
// the group's slowest device.
SoapProblem group_problem(const Profile& profile, const std::vector<std::string>& layers,
                          const Cluster& cluster, int parts);

// Within a group of `parts` ranks.
Configuration configuration_of(const LayerSplit& split, int parts);
LayerSplit layer_split_of(const Configuration& configuration, int parts);

// `wanted` if it is one of the operator's choices, on any devices; otherwise the first choice.
Configuration nearest_choice(const SoapOperator& op, const Configuration& wanted);

// Every operator's samples on as many devices as its choices allow, from device 0.
Strategy data_parallel_strategy(const SoapProblem& problem);

// Every configuration of an operator on a run of devices, which may go on at device 0; those of all
// devices begin there.
std::vector<Configuration> configurations(const SoapProblem& problem, int op);

}  // namespace millrace::internal
