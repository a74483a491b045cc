#include "millrace/methods/flexflow/task_cost.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "millrace/planning/sim/internal/part_time.h"
#include "millrace/planning/sim/split.h"

namespace millrace::internal {
namespace {

// The share of the largest of `parts` ranges.
double largest_tile_share(int64_t count, int parts) {
  count = std::max<int64_t>(count, 1);
  const int64_t largest = (count + parts - 1) / parts;
  return static_cast<double>(largest) / static_cast<double>(count);
}

// Collectives that run at once in sets of `members` parts, which are `stride` apart.
class PartCollectives {
 public:
  PartCollectives(const SoapProblem& problem, const Configuration& configuration, int members,
                  int stride)
      : problem_(problem), members_(members) {
    const int span = members * stride;
    for (int part = 0; members > 1 && part < num_parts(configuration.degrees); ++part) {
      const int next = part / span * span + (part + stride) % span;
      const LinkSpeed* link = &problem.link(configuration.device(part, problem.num_devices),
                                            configuration.device(next, problem.num_devices));
      if (std::ranges::count(links_, link) == 0) {
        links_.push_back(link);
      }
    }
  }

  double send_s(double bytes) const {
    double seconds = 0;
    for (const LinkSpeed* link : links_) {
      seconds = std::max(seconds, link->transfer_s(bytes));
    }
    return seconds;
  }

  double gather_s(double bytes) const { return send_s(bytes * (members_ - 1) / members_); }

  double sum_s(double bytes) const {
    if (!problem_.is_group) {
      return ring_s(bytes);
    }
    if (members_ < problem_.num_devices) {
      return 2 * gather_s(bytes);  // see model/transforms/tiled_layer
    }
    std::vector<int> devices(static_cast<std::size_t>(members_));
    std::iota(devices.begin(), devices.end(), 0);
    return problem_.cluster.all_reduce_s(devices, bytes);
  }

 private:
  double ring_s(double bytes) const {
    double seconds = 0;
    for (const LinkSpeed* link : links_) {
      seconds = std::max(seconds, link->reduce_s(bytes, members_));
    }
    return seconds;
  }

  const SoapProblem& problem_;
  int members_;
  std::vector<const LinkSpeed*> links_;
};

PartCollectives whole_group_collectives(const SoapProblem& problem) {
  return {problem, configuration_of({}, problem.num_devices), problem.num_devices, 1};
}

// Every rank gets all tiles of a tensor that leaves the stage. Tokens are assumed to stay divided.
double stage_border_s(const SoapProblem& problem, const Configuration& configuration,
                      double bytes) {
  if (configuration.degrees.sequence > 1) {
    return 0;
  }
  const int lacking = problem.num_devices - configuration.degrees.channels;
  return bytes > 0 && lacking > 0 ? whole_group_collectives(problem).send_s(
                                        bytes * lacking / num_parts(configuration.degrees))
                                  : 0;
}

double weight_sum_s(const SoapProblem& problem, const LayerProfile& layer,
                    const Configuration& configuration) {
  const auto bytes = static_cast<double>(layer.parameter_bytes);
  const int channels = configuration.degrees.channels;
  if (bytes == 0) {
    return 0;
  }
  if (problem.is_group && channels == 1 &&
      (configuration.weights_everywhere || layer.tiles.is_tied)) {
    return whole_group_collectives(problem).sum_s(bytes);
  }
  return PartCollectives(problem, configuration, configuration.tiles(), channels)
      .sum_s(bytes / channels);
}

// One step of the ring, which passes on a part's keys and values or their gradients.
double ring_step_s(const SoapProblem& problem, const LayerProfile& layer,
                   const Configuration& configuration, double share) {
  const double bytes =
      static_cast<double>(layer.tiles.key_value_bytes) * static_cast<double>(problem.samples);
  return bytes > 0 ? PartCollectives(problem, configuration, configuration.degrees.sequence, 1)
                         .send_s(bytes * share)
                   : 0;
}

// Along one dimension of `bytes`, split `a` ways by the producer and `b` ways by the consumer,
// which also reads the fraction `margin` on either side.
std::vector<TileOverlap> range_overlaps(int a, int b, double margin, double bytes) {
  // In units of 1 / (a b), so that ranges that only touch are told apart exactly.
  const double units = static_cast<double>(a) * b;
  std::vector<TileOverlap> found;
  for (int j = 0; j < b; ++j) {
    const double begin = std::max(0.0, j * a - margin * units);
    const double end = (j + 1) * a + margin * units;
    for (int i = static_cast<int>(begin / b); i < a && i * b < end; ++i) {
      const double common = std::min<double>((i + 1) * b, end) - std::max<double>(i * b, begin);
      found.push_back({i, j, bytes * common / units});
    }
  }
  return found;
}

}  // namespace

TaskCost task_cost(const SoapProblem& problem, int op, const Configuration& configuration) {
  const SoapOperator& what = problem.operators[op];
  const LayerProfile& layer = what.profile;
  const auto [samples, rows, channels, columns, sequence] = configuration.degrees;
  const double share = problem.is_group
                           ? largest_tile_share(problem.samples, samples) *
                                 largest_tile_share(layer.tiles.most_rows, rows) *
                                 largest_tile_share(layer.tiles.most_columns, columns) / sequence
                           : 1.0 / samples;
  TaskCost cost;
  cost.shards = configuration.weights_everywhere || layer.parameter_bytes == 0 ? 1 : channels;
  const PartTime time = part_time(layer, {.share = share,
                                          .rows = rows,
                                          .columns = columns,
                                          .shards = cost.shards,
                                          .input_bytes = what.input_bytes,
                                          .gathered_bytes = what.gathered_bytes,
                                          .sums_weights = configuration.tiles() > 1,
                                          .copy_s_per_byte = problem.copy_s_per_byte});
  const PartCollectives shards(problem, configuration, cost.shards, 1);
  const double gathers = gathers_per_pass(layer);
  const double bytes = what.gathered_bytes * share / gathers;
  const double leaving_bytes = what.leaves ? static_cast<double>(layer.output_bytes) : 0;
  cost.forward = {time.forward_s, gathers * shards.gather_s(bytes) +
                                      stage_border_s(problem, configuration, leaving_bytes)};
  cost.input_gradient = {time.input_gradient_s,
                         gathers > 1 ? (gathers - 1) * shards.sum_s(bytes) : 0};
  if (layer.input_gradient_s > 0) {
    cost.input_gradient.messages_s += shards.sum_s(what.input_bytes * share) +
                                      stage_border_s(problem, configuration, what.entering_bytes);
  }
  const double step_s = ring_step_s(problem, layer, configuration, share);
  cost.forward.messages_s += (sequence - 1) * step_s;
  cost.input_gradient.messages_s += (2 * sequence - 1) * step_s;
  cost.weight_gradient = {time.weight_gradient_s, weight_sum_s(problem, layer, configuration)};
  return cost;
}

std::vector<TileOverlap> tile_overlaps(const SoapProblem& problem, SoapEdge edge,
                                       const Strategy& strategy) {
  const LayerProfile& producer = problem.operators[edge.from].profile;
  const TileProfile& consumer = problem.operators[edge.to].profile.tiles;
  const Degrees& a = strategy[edge.from].degrees;
  const Degrees& b = strategy[edge.to].degrees;
  std::vector<TileOverlap> found =
      range_overlaps(a.samples, b.samples, 0, static_cast<double>(producer.output_bytes));
  const auto cut_along = [&found](int of_producer, int of_consumer, int64_t halo, int64_t count) {
    if (of_producer == 1 && of_consumer == 1) {
      return;
    }
    const std::vector<TileOverlap> ranges = range_overlaps(
        of_producer, of_consumer, static_cast<double>(halo) / 2 / static_cast<double>(count), 1);
    for (const TileOverlap& outer : std::exchange(found, {})) {
      for (const TileOverlap& inner : ranges) {
        found.push_back({outer.producer * of_producer + inner.producer,
                         outer.consumer * of_consumer + inner.consumer, outer.bytes * inner.bytes});
      }
    }
  };
  cut_along(a.sequence, b.sequence, 0, 1);
  cut_along(a.rows, b.rows, consumer.halo_rows,
            std::max(producer.tiles.most_rows, consumer.most_rows));
  cut_along(a.columns, b.columns, consumer.halo_columns,
            std::max(producer.tiles.most_columns, consumer.most_columns));
  return found;
}

}  // namespace millrace::internal
