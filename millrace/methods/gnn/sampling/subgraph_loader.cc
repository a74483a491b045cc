#include "millrace/methods/gnn/sampling/subgraph_loader.h"

#include <algorithm>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/methods/gnn/sampling/placement.h"

namespace millrace::gnn {

Sampling::Sampling(const Graph& whole, const SamplingSetup& chosen,
                   const OpenGraphStore& open_store)
    : setup(chosen),
      order(whole, setup.config.ordering, setup.batch, setup.seed, setup.drop_last),
      owners(place_nodes(whole, setup.config.partitioner, setup.replicas, setup.seed)),
      store(open_store ? open_store(owners) : nullptr),
      graph(store != nullptr ? store->outline() : whole),
      sampler(sampler_with(setup.config.fanouts)) {}

NeighbourSampler Sampling::sampler_with(std::vector<int64_t> fanouts) const {
  SampleNeighbours remote;
  if (store != nullptr) {
    remote = std::bind_front(&GraphStore::sample, store.get());
  }
  return {graph.neighbours, setup.hops, std::move(fanouts), setup.seed, std::move(remote)};
}

double SamplingCounts::hit_ratio() const {
  return static_cast<double>(hits) / static_cast<double>(std::max<int64_t>(rows, 1));
}

double SamplingCounts::cross_partition_ratio() const {
  return static_cast<double>(cross_partition) / static_cast<double>(std::max<int64_t>(requests, 1));
}

SamplingCounts& SamplingCounts::operator+=(const SamplingCounts& other) {
  rows += other.rows;
  hits += other.hits;
  requests += other.requests;
  cross_partition += other.cross_partition;
  return *this;
}

SubgraphLoader::SubgraphLoader(const Sampling& sampling, int replica, int threads)
    : sampling_(sampling),
      replica_(replica),
      threads_(threads),
      cache_(sampling.graph, sampling.setup.config.cache_policy,
             sampling.setup.config.cache_share) {
  MILLRACE_CHECK(threads == 0 || threads >= kNumStages);
}

std::shared_ptr<const Subgraph> SubgraphLoader::take(int64_t index) {
  if (index == last_index_) {
    return last_;
  }
  const int64_t epoch = index / microbatches_per_epoch();
  if (epoch != epoch_ || index < last_index_) {
    pipeline_.reset();
    epoch_nodes_ = sampling_.order.epoch(epoch);
    epoch_ = epoch;
    num_timed_in_epoch_ = 0;
  }
  last_ = std::make_shared<const Subgraph>(pipeline_ != nullptr ? take_from_pipeline(index)
                                                                : load_and_time(index));
  last_index_ = index;
  counts_ += last_->counts;
  if (threads_ > 0 && pipeline_ == nullptr && num_timed_in_epoch_ >= kTimedMicrobatches) {
    start_pipeline(index + 1);
  }
  return last_;
}

std::array<double, SubgraphLoader::kNumStages> SubgraphLoader::work_s() const {
  std::array<double, kNumStages> mean_s = timed_s_;
  for (double& seconds : mean_s) {
    seconds /= static_cast<double>(std::max<int64_t>(num_timed_, 1));
  }
  return mean_s;
}

int64_t SubgraphLoader::microbatches_per_epoch() const {
  return sampling_.order.steps_per_epoch() * sampling_.setup.microbatches;
}

void SubgraphLoader::sample(Item& item) const {
  const SamplingSetup& setup = sampling_.setup;
  const int64_t step = item.index / setup.microbatches;
  const std::vector<std::vector<Node>> parts =
      split_step(sampling_.order.step_of(epoch_nodes_, step), sampling_.owners, setup.replicas,
                 setup.microbatches);
  item.sampled = sampling_.sampler.sample(
      parts[item.index % setup.microbatches * setup.replicas + replica_], step);
}

void SubgraphLoader::build(Item& item) const {
  SamplingCounts& counts = item.subgraph.counts;
  const auto request = [&](std::span<const Node> nodes) {
    counts.requests += std::ssize(nodes);
    counts.cross_partition += std::ranges::count_if(
        nodes, [this](Node node) { return sampling_.owners[node] != replica_; });
  };
  request(item.sampled.front().sources);
  for (const Block& block : item.sampled) {
    request(std::span(block.sources).first(block.num_targets()));
  }
  item.subgraph.blocks = sampling_.sampler.build(std::move(item.sampled));
}

void SubgraphLoader::read_features(Item& item, int threads) {
  Subgraph& subgraph = item.subgraph;
  const std::vector<Node>& nodes = subgraph.blocks.front()->sources;
  subgraph.features.resize(nodes.size() * sampling_.graph.features->width());
  subgraph.counts.rows = std::ssize(nodes);
  subgraph.counts.hits = cache_.read(nodes, subgraph.features.data(), threads);
}

Subgraph SubgraphLoader::load_and_time(int64_t index) {
  Item item{.index = index};
  double start_s = monotonic_s();
  const auto end_stage = [&](int stage) {
    const double end_s = monotonic_s();
    timed_s_[stage] += end_s - std::exchange(start_s, end_s);
  };
  sample(item);
  end_stage(0);
  build(item);
  end_stage(1);
  read_features(item, 1);
  end_stage(2);
  ++num_timed_;
  ++num_timed_in_epoch_;
  return std::move(item.subgraph);
}

// For the rest of the epoch.
void SubgraphLoader::start_pipeline(int64_t first) {
  const int64_t count = (epoch_ + 1) * microbatches_per_epoch() - first;
  if (count == 0) {
    return;
  }
  allocation_ = allocate_threads(work_s(), threads_);
  // One item per thread of the first two stages, one in the third, and the one that was taken.
  items_.assign(allocation_[0] + allocation_[1] + 2, Item());
  const auto item = [this](int64_t number) -> Item& { return items_[number % std::ssize(items_)]; };
  const auto begin = [this, item, first](int64_t number) {
    item(number) = {.index = first + number};
    sample(item(number));
  };
  // The cache must see the microbatches in order, so the last stage's threads share each one.
  std::vector<StagePipeline::Stage> stages = {
      {begin, allocation_[0]},
      {[this, item](int64_t number) { build(item(number)); }, allocation_[1]},
      {[this, item](int64_t number) { read_features(item(number), allocation_[2]); }, 1}};
  pipeline_ = std::make_unique<StagePipeline>(std::move(stages), count, std::ssize(items_));
}

Subgraph SubgraphLoader::take_from_pipeline(int64_t index) {
  while (true) {
    Item& item = items_[pipeline_->next() % std::ssize(items_)];
    if (item.index == index) {
      return std::move(item.subgraph);
    }
  }
}

}  // namespace millrace::gnn
