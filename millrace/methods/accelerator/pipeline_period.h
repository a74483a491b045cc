// One period of a pipeline on systolic arrays: its cycles, its traffic, and where its weight
// gradients run.
//
// Stage s keeps its weights on processor s. Every processor repeats one period per minibatch, and
// boundary tensors arrive for the next period. This gives the gradient delays of schedule
// `spikepipe`. In a period a processor runs its error tasks from the last layer down, then its
// forward tasks; the last stage begins with its forward tasks. Weight gradients follow. Each waits
// for the gradient of its layer's output, and ends in the same period. Transfers take no time.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/methods/accelerator/layer_tasks.h"

namespace millrace::accelerator {

// Whether a layer begins a stage, and which tensor then goes back to the previous stage.
enum class StageCut : uint8_t {
  kNone,
  kInputGradient,
  kOutputGradient,  // with the weights: the previous stage runs the layer's error task
};

// By layer; kNone for the first.
using StageCuts = std::vector<StageCut>;

int count_stages(const StageCuts& cuts);

struct TaskMapping {
  std::vector<int> stages{};            // by layer: the processor of its weights and forward task
  std::vector<int> errors{};            // by layer: the processor of that task
  std::vector<int> weight_gradients{};  // likewise
  int64_t period_cycles = 0;
  double link_bytes = 0;  // per minibatch

  int gradient_delay(std::size_t layer) const { return 2 * (stages.back() - stages[layer]); }
};

// Every weight gradient runs on the processor of its weights.
TaskMapping keep_weight_gradients(const std::vector<LayerTasks>& layers, const StageCuts& cuts);

// List scheduling for a short period, then for little traffic. Needs a processor for each stage.
TaskMapping spread_weight_gradients(const std::vector<LayerTasks>& layers, const StageCuts& cuts,
                                    int processors);

}  // namespace millrace::accelerator
