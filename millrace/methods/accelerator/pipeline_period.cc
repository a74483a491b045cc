#include "millrace/methods/accelerator/pipeline_period.h"

#include <algorithm>
#include <numeric>

namespace millrace::accelerator {
namespace {

class PipelinePeriod {
 public:
  PipelinePeriod(const std::vector<LayerTasks>& layers, const StageCuts& cuts, int processors)
      : layers_(layers),
        places_(layers.size(), 0),
        ready_(layers.size(), 0),
        busy_(processors, 0),
        queues_(processors) {
    int stage = 0;
    for (const StageCut cut : cuts) {
      stage += cut == StageCut::kNone ? 0 : 1;
      stages_.push_back(stage);
      errors_.push_back(cut == StageCut::kOutputGradient ? stage - 1 : stage);
    }
    add_forwards(/*of_last_stage=*/true);
    for (std::size_t l = layers_.size(); l-- > 0;) {
      ready_[l] = busy_[stages_[l]];
      busy_[errors_[l]] += layers_[l].error_cycles;
    }
    add_forwards(/*of_last_stage=*/false);
  }

  void place_with_weights() {
    for (std::size_t l = 0; l < layers_.size(); ++l) {
      place(l, stages_[l]);
    }
  }

  // The longest task first, each on the processor that then finishes earliest.
  void place_longest_first() {
    std::vector<std::size_t> order(layers_.size());
    std::iota(order.begin(), order.end(), std::size_t{0});
    std::ranges::stable_sort(order, {},
                             [this](std::size_t l) { return -layers_[l].weight_gradient_cycles; });
    for (const std::size_t l : order) {
      int best = stages_[l];
      int64_t earliest = finish_with(l, best);
      for (int processor = 0; processor < std::ssize(busy_); ++processor) {
        if (const int64_t end = finish_with(l, processor); end < earliest) {
          best = processor;
          earliest = end;
        }
      }
      place(l, best);
    }
  }

  // Moves tasks to processors that have their operands, while the period does not grow.
  void save_traffic() {
    const int64_t period = period_cycles();
    for (bool moved = true; moved;) {
      moved = false;
      for (std::size_t l = 0; l < layers_.size(); ++l) {
        for (const int processor : {stages_[l], input_processor(l)}) {
          if (layer_link_bytes(l, processor) < layer_link_bytes(l, places_[l]) &&
              finish_with(l, processor) <= period) {
            std::erase(queues_[places_[l]], l);
            place(l, processor);
            moved = true;
          }
        }
      }
    }
  }

  TaskMapping mapping() const {
    double bytes = 0;
    for (std::size_t l = 0; l < layers_.size(); ++l) {
      bytes += layer_link_bytes(l, places_[l]);
    }
    return {stages_, errors_, places_, period_cycles(), bytes};
  }

 private:
  void add_forwards(bool of_last_stage) {
    for (std::size_t l = 0; l < layers_.size(); ++l) {
      if ((stages_[l] == stages_.back()) == of_last_stage) {
        busy_[stages_[l]] += layers_[l].forward_cycles;
      }
    }
  }

  int input_processor(std::size_t l) const { return l == 0 ? 0 : stages_[l - 1]; }

  // If the weight gradient runs on `processor`. No processor receives a tensor twice.
  double layer_link_bytes(std::size_t l, int processor) const {
    const LayerTasks& layer = layers_[l];
    double bytes = 0;
    if (stages_[l] != input_processor(l)) {
      bytes += layer.input_bytes;
      bytes += errors_[l] == stages_[l] ? layer.input_gradient_bytes
                                        : layer.output_gradient_bytes + layer.weight_bytes;
    }
    if (processor != stages_[l]) {
      bytes += layer.weight_bytes;
      bytes += processor == input_processor(l) ? 0 : layer.input_bytes;
      bytes += processor == errors_[l] ? 0 : layer.output_gradient_bytes;
    }
    return bytes;
  }

  void place(std::size_t l, int processor) {
    std::vector<std::size_t>& queue = queues_[processor];
    const auto readiness = [this](std::size_t other) { return ready_[other]; };
    queue.insert(std::ranges::upper_bound(queue, ready_[l], {}, readiness), l);
    places_[l] = processor;
  }

  // When a weight gradient ends if its processor is free from cycle `free` on.
  int64_t end_of(std::size_t l, int64_t free) const {
    return std::max(free, ready_[l]) + layers_[l].weight_gradient_cycles;
  }

  // When the processor would finish if it also ran the weight gradient of layer `added`.
  int64_t finish_with(std::size_t added, int processor) const {
    int64_t end = busy_[processor];
    bool waiting = true;
    for (const std::size_t l : queues_[processor]) {
      if (waiting && ready_[added] < ready_[l]) {
        end = end_of(added, end);
        waiting = false;
      }
      end = end_of(l, end);
    }
    return waiting ? end_of(added, end) : end;
  }

  int64_t period_cycles() const {
    int64_t period = 0;
    for (std::size_t processor = 0; processor < busy_.size(); ++processor) {
      int64_t end = busy_[processor];
      for (const std::size_t l : queues_[processor]) {
        end = end_of(l, end);
      }
      period = std::max(period, end);
    }
    return period;
  }

  const std::vector<LayerTasks>& layers_;
  std::vector<int> stages_;
  std::vector<int> errors_;
  std::vector<int> places_;     // by layer: the processor of its weight gradient
  std::vector<int64_t> ready_;  // by layer: when the gradient of its output exists
  std::vector<int64_t> busy_;   // by processor: the cycles of its forward and error tasks
  std::vector<std::vector<std::size_t>> queues_;  // by processor: weight gradients, by readiness
};

}  // namespace

TaskMapping keep_weight_gradients(const std::vector<LayerTasks>& layers, const StageCuts& cuts) {
  PipelinePeriod period(layers, cuts, count_stages(cuts));
  period.place_with_weights();
  return period.mapping();
}

TaskMapping spread_weight_gradients(const std::vector<LayerTasks>& layers, const StageCuts& cuts,
                                    int processors) {
  PipelinePeriod period(layers, cuts, processors);
  period.place_longest_first();
  period.save_traffic();
  return period.mapping();
}

int count_stages(const StageCuts& cuts) {
  return 1 + static_cast<int>(std::ssize(cuts) - std::ranges::count(cuts, StageCut::kNone));
}

}  // namespace millrace::accelerator
