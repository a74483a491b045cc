#include "millrace/runtime/train/session/evaluator.h"

#include <algorithm>
#include <cstddef>
#include <memory>
#include <numeric>
#include <optional>
#include <string>

#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/forward_batches.h"
#include "millrace/runtime/worker/feed/stream_feed.h"

namespace millrace {
namespace {

// Microbatches of an evaluation that run between two joins: long enough to fill the pipeline, short
// enough that a fast first stage does not pile up activations before a slow one.
constexpr int64_t kEvaluationWindow = 16;

// While it lives the ranks' newest weights are those that replicas agree on.
class SettledWeights {
 public:
  explicit SettledWeights(LocalRanks& ranks) : ranks_(ranks), weights_(ranks.settle()) { swap(); }
  ~SettledWeights() { swap(); }
  SettledWeights(const SettledWeights&) = delete;
  SettledWeights& operator=(const SettledWeights&) = delete;

 private:
  void swap() {
    for (auto& entry : weights_) {
      const auto [rank, stage] = entry.first;
      const at::Tensor& newest = ranks_.worker(rank).held(stage).versions.newest();
      ranks_.on_stream(rank, [&] {
        const at::Tensor own = newest.clone();
        newest.copy_(entry.second);
        entry.second = own;
      });
    }
  }

  LocalRanks& ranks_;
  ConsensusWeights weights_;
};

}  // namespace

LossSums Evaluator::run_forward(const Model& model, const NextWindow& next_window,
                                const std::function<bool()>& stop_requested,
                                std::vector<Tensors>* outputs) {
  state_.spread_aliases();
  ranks_.average_buffers();
  const SettledWeights settled(ranks_);
  LossSums total;
  while (true) {
    const auto window = next_window(kEvaluationWindow * ranks_.plan().max_replicas());
    if (window.second == 0 || (stop_requested && stop_requested())) {
      return total;
    }
    const LoweredSchedule lowered = lower_evaluation(ranks_.plan(), window.second, ranks_.links());
    std::vector<LossSums> sums(static_cast<std::size_t>(ranks_.plan().workers));
    std::vector<Tensors> window_outputs(static_cast<std::size_t>(window.second));
    FailureLog failures;
    ranks_.run([&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      sums[r] = ranks_.worker(rank).evaluate(lowered, *window.first, model,
                                             outputs == nullptr ? nullptr : &window_outputs,
                                             ranks_.recovers() ? &failures : nullptr);
    });
    if (const auto failure =
            ranks_.recovers() ? first_failure(ranks_.world(), failures) : std::nullopt) {
      throw RecoverableError(*failure);
    }
    if (outputs != nullptr) {
      outputs->insert(outputs->end(), window_outputs.begin(), window_outputs.end());
    }
    for (const LossSums& part : sums) {
      total += part;
    }
  }
}

LossSums Evaluator::run_forward(const Model& model, StepSource& microbatches,
                                const std::function<bool()>& stop_requested,
                                std::vector<Tensors>* outputs) {
  StreamFeed feed(microbatches, model);
  int64_t count = 0;
  const auto next_window = [&](int64_t max_batches) {
    feed.advance(count);
    count = feed.load(max_batches);
    if (count > 0 && ranks_.world().spans_processes()) {
      feed.route(microbatch_ranks(lower_evaluation(ranks_.plan(), count, ranks_.links())));
    }
    return std::pair(&feed, count);
  };
  return run_forward(model, next_window, stop_requested, outputs);
}

LossSums Evaluator::evaluate(const Dataset& dataset, int64_t batch,
                             const std::function<bool()>& stop_requested) {
  const Model& model = model_for(ranks_.model(), ModelPurpose::kEvaluate);
  const auto order = std::make_shared<std::vector<int64_t>>(dataset.size());
  std::iota(order->begin(), order->end(), 0);
  const int64_t size = forward_microbatch_size(model, ranks_.plan(), batch);
  std::optional<DatasetFeed> feed;
  int64_t first = 0;
  const auto next_window = [&](int64_t max_batches) {
    const DatasetFeed& rest = feed.emplace(dataset, order, size, first, 1, model.dtype(), &model);
    first += max_batches;
    return std::pair(&rest, std::min(max_batches, rest.num_steps()));
  };
  return sum_over_processes(run_forward(model, next_window, stop_requested, nullptr));
}

LossSums Evaluator::evaluate(StepSource& microbatches,
                             const std::function<bool()>& stop_requested) {
  const Model& model = model_for(ranks_.model(), ModelPurpose::kEvaluate);
  return sum_over_processes(run_forward(model, microbatches, stop_requested, nullptr));
}

std::vector<Tensors> Evaluator::predict(BatchStream& stream,
                                        const std::function<bool()>& stop_requested) {
  std::vector<Tensors> outputs;
  bool stopped = false;
  const Model& model = model_for(ranks_.model(), ModelPurpose::kPredict);
  MicrobatchStream cut(stream, model, ranks_.plan());
  WholeSteps microbatches(cut);
  run_forward(
      model, microbatches, [&] { return stopped = stop_requested && stop_requested(); }, &outputs);
  return stopped ? std::vector<Tensors>() : gather_outputs(std::move(outputs));
}

std::vector<Tensors> Evaluator::gather_outputs(std::vector<Tensors> outputs) {
  std::vector<NamedTensor> own;  // each with its batch's number in place of a layer
  for (std::size_t batch = 0; batch < outputs.size(); ++batch) {
    for (const at::Tensor& output : std::exchange(outputs[batch], {})) {
      own.push_back({std::to_string(own.size()), std::to_string(batch), output});
    }
  }
  for (const NamedTensor& output : all_gather(ranks_.world(), own)) {
    outputs.at(std::stoul(output.layer)).push_back(output.tensor);
  }
  return outputs;
}

LossSums Evaluator::sum_over_processes(const LossSums& own) {
  LossSums all;
  for (const LossSums& sums : gather(ranks_.world(), own, kPatienceS)) {
    all += sums;
  }
  return broadcast(ranks_.world(), all, kPatienceS);
}

}  // namespace millrace
