#include "millrace/methods/flexflow/soap.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <set>

#include "millrace/planning/sim/internal/part_time.h"
#include "millrace/planning/sim/split.h"

namespace millrace::internal {
namespace {

// Divides `left` parts among the dimensions that `degrees` has not set.
void add_inner_choices(const Degrees& most, Degrees degrees, int left,
                       std::vector<Configuration>& choices) {
  for (degrees.columns = 1; degrees.columns <= std::min(left, most.columns); ++degrees.columns) {
    degrees.channels = left / degrees.columns;
    if (degrees.channels <= most.channels && left % degrees.columns == 0) {
      choices.push_back({.degrees = degrees});
    }
  }
  if (degrees.rows == 1 && left > 1 && left <= most.sequence) {
    choices.push_back({.degrees = {.samples = degrees.samples, .sequence = left}});
  }
}

void add_choices(const Degrees& most, int devices, std::vector<Configuration>& choices) {
  for (int parts = 1; parts <= devices; ++parts) {
    if ((parts & (parts - 1)) != 0 && devices % parts != 0) {
      continue;
    }
    for (int samples = 1; samples <= std::min(parts, most.samples); ++samples) {
      for (int rows = 1; rows <= most.rows && samples * rows <= parts; ++rows) {
        if (parts % (samples * rows) == 0) {
          add_inner_choices(most, {samples, rows}, parts / (samples * rows), choices);
        }
      }
    }
  }
}

// The counterpart of check_layer_splits(). An imported layer, which has no kind, is assumed to
// split by samples.
std::vector<Configuration> choices_in_group(const LayerProfile& layer, const SoapProblem& problem) {
  const int parts = problem.num_devices;
  const auto capped = [parts](int64_t most) {
    return static_cast<int>(std::min<int64_t>(most, parts));
  };
  const int channels = capped(std::max(layer.most_parts, layer.tiles.most_channels));
  std::vector<Configuration> choices = {configuration_of({}, parts)};
  if (layer.tiles.splits_samples || layer.kind.empty()) {
    const bool has_weights = layer.parameter_bytes > 0 || layer.tiles.is_tied;
    add_choices({.samples = problem.most_samples,
                 .rows = capped(layer.tiles.most_rows),
                 .channels = has_weights ? channels : parts - 1,
                 .columns = capped(layer.tiles.most_columns),
                 .sequence = layer.tiles.splits_sequence ? parts : 1},
                parts, choices);
    return choices;
  }
  if (channels == parts) {
    choices.push_back({.degrees = {.channels = parts}});
  }
  if (layer.tiles.splits_sequence) {
    choices.push_back({.degrees = {.sequence = parts}});
  }
  return choices;
}

// A converted layer gathers the results of its products, which may be larger than its output. Their
// positions are estimated as its multiplications per weight.
double channel_gather_bytes(const LayerProfile& layer, double element_bytes) {
  const double weights = static_cast<double>(layer.parameter_bytes) / element_bytes;
  const double positions = weights > 0 ? layer.forward_flops / 2 / weights : 0;
  return std::max(static_cast<double>(layer.output_bytes),
                  positions * static_cast<double>(layer.tiles.gathered_channels) * element_bytes);
}

void merge_into(LayerProfile& merged, const LayerProfile& next) {
  const double fixed_s =
      merged.fixed_share * merged.compute_s() + next.fixed_share * next.compute_s();
  merged.forward_s += next.forward_s;
  merged.input_gradient_s += next.input_gradient_s;
  merged.weight_gradient_s += next.weight_gradient_s;
  merged.fixed_share = fixed_s > 0 ? fixed_s / merged.compute_s() : 0;
  merged.output_bytes = next.output_bytes;
  merged.parameter_bytes += next.parameter_bytes;
}

void add_links(SoapProblem& problem, const Cluster& cluster) {
  for (const NetworkLevel& level : cluster.levels) {
    problem.link_speeds.push_back(
        {level.bandwidth_bytes_per_s, level.latency_s,
         level.all_reduce_bandwidth_bytes_per_s.value_or(level.bandwidth_bytes_per_s),
         level.all_reduce_latency_s.value_or(-1)});
  }
  const auto n = static_cast<std::size_t>(problem.num_devices);
  problem.link_of.resize(n * n);
  for (int a = 0; a < problem.num_devices; ++a) {
    for (int b = 0; b < problem.num_devices; ++b) {
      if (a != b) {
        problem.link_of[a * n + b] =
            static_cast<uint16_t>(&cluster.level_between(a, b) - cluster.levels.data());
      }
    }
  }
  for (const LinkOverride& link : cluster.links) {
    if (std::max(link.from, link.to) < problem.num_devices) {
      problem.link_of[link.from * n + link.to] = problem.link_of[link.to * n + link.from] =
          static_cast<uint16_t>(problem.link_speeds.size());
      problem.link_speeds.push_back(
          {link.bandwidth_bytes_per_s, link.latency_s, link.bandwidth_bytes_per_s, -1});
    }
  }
}

// A tick so small that the longest time that any strategy could take is a whole number of ticks
// below 2^52: sums of durations are then exact.
double tick_for(const SoapProblem& problem) {
  LinkSpeed slowest = problem.link_speeds.front();
  for (const LinkSpeed& link : problem.link_speeds) {
    slowest.bandwidth_bytes_per_s =
        std::min({slowest.bandwidth_bytes_per_s, link.bandwidth_bytes_per_s,
                  link.reduce_bandwidth_bytes_per_s});
    slowest.latency_s = std::max({slowest.latency_s, link.latency_s, link.reduce_latency_s});
  }
  // All tasks one after the other: each device reads a whole output from every other, and passes
  // on all parameters twice.
  const double devices = problem.num_devices;
  const double speed = *std::min_element(problem.speeds.begin(), problem.speeds.end());
  double longest_s = 0;
  for (const SoapOperator& op : problem.operators) {
    const double bytes = static_cast<double>(op.profile.parameter_bytes) + op.input_bytes +
                         2 * op.gathered_bytes +
                         2 * static_cast<double>(problem.samples) *
                             static_cast<double>(op.profile.tiles.key_value_bytes) +
                         devices * (op.entering_bytes + (op.leaves ? op.gathered_bytes : 0));
    longest_s += devices * (op.profile.compute_s() + 4 * bytes * problem.copy_s_per_byte) / speed;
    longest_s += 2 * devices * bytes / slowest.bandwidth_bytes_per_s +
                 4 * gathers_per_pass(op.profile) * devices * devices * slowest.latency_s;
  }
  for (const SoapEdge& edge : problem.edges) {
    const double bytes = static_cast<double>(problem.operators[edge.from].profile.output_bytes);
    longest_s += 2 * (devices * bytes / slowest.bandwidth_bytes_per_s +
                      devices * devices * slowest.latency_s);
  }
  constexpr int kBits = 52;
  return longest_s > 0 ? std::ldexp(1.0, std::ilogb(longest_s) + 2 - kBits) : 0;
}

void connect_operators(SoapProblem& problem) {
  std::sort(problem.edges.begin(), problem.edges.end());
  problem.incoming.resize(problem.operators.size());
  problem.outgoing.resize(problem.operators.size());
  for (std::size_t e = 0; e < problem.edges.size(); ++e) {
    problem.outgoing[problem.edges[e].from].push_back(static_cast<int>(e));
    problem.incoming[problem.edges[e].to].push_back(static_cast<int>(e));
  }
  problem.tick_s = tick_for(problem);
}

void add_group_edges(SoapProblem& problem, const Profile& profile) {
  std::map<std::string, double> bytes;
  for (const LayerProfile& layer : profile.layers) {
    bytes[layer.name] = static_cast<double>(layer.output_bytes);
  }
  std::map<std::string, int> index;
  for (int op = 0; op < std::ssize(problem.operators); ++op) {
    index[problem.operators[op].profile.name] = op;
  }
  for (const auto& [from, to] : profile.edges) {
    if (index.contains(to)) {
      problem.operators[index[to]].input_bytes += bytes.at(from);
    }
    if (index.contains(from) && index.contains(to)) {
      problem.edges.push_back({index[from], index[to]});
    } else if (index.contains(to)) {
      problem.operators[index[to]].entering_bytes += bytes.at(from);
    } else if (index.contains(from)) {
      problem.operators[index[from]].leaves = true;
    }
  }
}

}  // namespace

double LinkSpeed::transfer_s(double bytes) const {
  return bytes / bandwidth_bytes_per_s + latency_s;
}

double LinkSpeed::reduce_s(double bytes, int members) const {
  const double rounds = 2.0 * (members - 1);
  return rounds / members * bytes / reduce_bandwidth_bytes_per_s +
         (reduce_latency_s < 0 ? rounds * latency_s : reduce_latency_s);
}

SoapProblem soap_problem(const Profile& profile, const Cluster& cluster, int workers,
                         int64_t most_tasks) {
  SoapProblem problem;
  problem.num_devices = workers;
  for (int device = 0; device < workers; ++device) {
    problem.speeds.push_back(cluster.speed_of(device));
  }
  add_links(problem, cluster);

  const auto n = static_cast<int>(profile.layers.size());
  std::map<std::string, int> index;
  for (int l = 0; l < n; ++l) {
    index[profile.layers[l].name] = l;
  }
  std::vector<std::vector<int>> producers(n);
  std::vector<int> num_consumers(n, 0);
  for (const ProfileEdge& edge : profile.edges) {
    producers[index.at(edge.to)].push_back(index.at(edge.from));
    ++num_consumers[index.at(edge.from)];
  }

  // Forward, backward and reduction of each device.
  const int64_t operators = std::max<int64_t>(1, most_tasks / (3 * int64_t{workers}));
  const auto most_layers = static_cast<std::size_t>((n + operators - 1) / operators);
  const int64_t samples = profile.samples_per_microbatch;
  const bool counted = samples > 1 || !profile.layers.front().kind.empty();  // by our own profiler
  problem.most_samples = counted ? static_cast<int>(std::min<int64_t>(workers, samples)) : workers;
  std::vector<int> operator_of(n);
  for (int l = 0; l < n; ++l) {
    const bool joins = l > 0 && producers[l] == std::vector<int>{l - 1} &&
                       num_consumers[l - 1] == 1 &&
                       problem.operators.back().layers.size() < most_layers;
    if (joins) {
      merge_into(problem.operators.back().profile, profile.layers[l]);
    } else {
      SoapOperator& op = problem.operators.emplace_back();
      op.profile = profile.layers[l];
      add_choices({problem.most_samples, 1, 1}, workers, op.choices);
    }
    operator_of[l] = static_cast<int>(problem.operators.size()) - 1;
    problem.operators.back().layers.push_back(l);
  }

  for (int l = 0; l < n; ++l) {
    for (const int from : producers[l]) {
      if (operator_of[from] != operator_of[l]) {
        problem.edges.push_back({operator_of[from], operator_of[l]});
      }
    }
  }
  connect_operators(problem);
  return problem;
}

SoapProblem group_problem(const Profile& profile, const std::vector<std::string>& layers,
                          const Cluster& cluster, int parts) {
  SoapProblem problem;
  problem.num_devices = parts;
  problem.is_group = true;
  problem.samples = profile.samples_per_microbatch;
  problem.most_samples = static_cast<int>(std::min<int64_t>(parts, problem.samples));
  problem.cluster = cluster;
  problem.copy_s_per_byte = copy_s_per_byte(profile);
  const Cluster shared = cluster_of_part(cluster, parts);
  for (int device = 0; device < parts; ++device) {
    problem.speeds.push_back(cluster.speed_of(device) / shared.speed_of(device));
  }
  add_links(problem, shared);
  const std::set<std::string> names(layers.begin(), layers.end());
  for (int l = 0; l < std::ssize(profile.layers); ++l) {
    if (const LayerProfile& layer = profile.layers[l]; names.contains(layer.name)) {
      SoapOperator& op = problem.operators.emplace_back();
      op.layers.push_back(l);
      op.profile = layer;
      op.gathered_bytes = channel_gather_bytes(layer, profile.dtype == "float64" ? 8 : 4);
      op.leaves = l + 1 == std::ssize(profile.layers);
      op.choices = choices_in_group(layer, problem);
    }
  }
  add_group_edges(problem, profile);
  connect_operators(problem);
  return problem;
}

Configuration configuration_of(const LayerSplit& split, int parts) {
  return {.degrees = {split.samples, split.rows, split.is_replicated() ? parts : split.channels,
                      split.columns, split.sequence},
          .devices = split.ranks,
          .weights_everywhere = split.keeps_weights_everywhere()};
}

LayerSplit layer_split_of(const Configuration& configuration, int parts) {
  const Degrees& degrees = configuration.degrees;
  LayerSplit split{.samples = degrees.samples,
                   .rows = degrees.rows,
                   .columns = degrees.columns,
                   .sequence = degrees.sequence};
  if (configuration.weights_everywhere) {
    return split;
  }
  split.channels = degrees.channels;
  for (int task = 0; task < split.tasks(); ++task) {
    split.ranks.push_back(configuration.device(task, parts));
  }
  if (split.channels == parts || (split.tasks() == parts && std::ranges::is_sorted(split.ranks))) {
    split.ranks.clear();
  }
  return split;
}

Configuration nearest_choice(const SoapOperator& op, const Configuration& wanted) {
  const bool is_choice = std::ranges::any_of(op.choices, [&wanted](const Configuration& choice) {
    return choice.degrees == wanted.degrees &&
           choice.weights_everywhere == wanted.weights_everywhere;
  });
  return is_choice ? wanted : op.choices.front();
}

Strategy data_parallel_strategy(const SoapProblem& problem) {
  Strategy strategy;
  for (const SoapOperator& op : problem.operators) {
    strategy.push_back(op.choices.front());
    for (const Configuration& choice : op.choices) {
      if (choice.degrees.samples == num_parts(choice.degrees)) {
        strategy.back() = choice;  // choices ascend in parts
      }
    }
  }
  return strategy;
}

std::vector<Configuration> configurations(const SoapProblem& problem, int op) {
  std::vector<Configuration> all;
  for (const Configuration& choice : problem.operators[op].choices) {
    const int starts = num_parts(choice.degrees) == problem.num_devices ? 1 : problem.num_devices;
    for (int first = 0; first < starts; ++first) {
      all.emplace_back(choice).first = first;
    }
  }
  return all;
}

}  // namespace millrace::internal
