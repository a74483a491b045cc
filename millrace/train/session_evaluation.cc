// A session's forward-only passes: evaluation and prediction, on the replicas' consensus weights.
#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>
#include <map>
#include <mutex>
#include <numeric>
#include <optional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/graph/converted.h"
#include "millrace/schedule/lower.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/forward_batches.h"
#include "millrace/train/session.h"

namespace millrace {
namespace {

// Microbatches of an evaluation that run between two joins: long enough to fill the pipeline, short
// enough that a fast first stage does not pile up activations before a slow one.
constexpr int64_t kEvaluationWindow = 16;

}  // namespace

// What replicas agree on where their weights differ, for the stages that ranks of this process
// hold.
std::map<std::pair<int, int>, at::Tensor> Session::settle() {
  std::map<std::pair<int, int>, at::Tensor> settled;  // by rank and stage
  std::mutex mutex;
  run([&](int rank) {
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      at::Tensor weights = workers_[static_cast<std::size_t>(rank)]->held(stage).settled();
      if (weights.defined()) {
        const std::lock_guard<std::mutex> lock(mutex);
        settled[{rank, stage}] = std::move(weights);
      }
    }
  });
  return settled;
}

// While it lives the ranks' newest weights are those that replicas agree on.
class Session::SettledWeights {
 public:
  explicit SettledWeights(Session& session) : session_(session), weights_(session.settle()) {
    swap();
  }
  ~SettledWeights() { swap(); }
  SettledWeights(const SettledWeights&) = delete;
  SettledWeights& operator=(const SettledWeights&) = delete;

 private:
  void swap() {
    for (auto& entry : weights_) {
      const auto rank = static_cast<std::size_t>(entry.first.first);
      const at::Tensor& newest =
          session_.workers_[rank]->held(entry.first.second).versions.newest();
      session_.streams_[rank].run([&] {
        const at::Tensor own = newest.clone();
        newest.copy_(entry.second);
        entry.second = own;
      });
    }
  }

  Session& session_;
  std::map<std::pair<int, int>, at::Tensor> weights_;
};

// The sums of this process's ranks. `outputs`, if given, receives the model's outputs for each
// batch; they are empty where it ended in another process.
LossSums Session::run_forward(const Model& model, const NextWindow& next_window,
                              const std::function<bool()>& stop_requested,
                              std::vector<Tensors>* outputs) {
  MILLRACE_CHECK(partitions_ == nullptr, "a graph is evaluated by evaluate_nodes()");
  spread_aliases();
  average_buffers();
  const SettledWeights settled(*this);
  LossSums total;
  while (true) {
    const auto window = next_window(kEvaluationWindow * setup_.plan.max_replicas());
    if (window.second == 0 || (stop_requested && stop_requested())) {
      return total;
    }
    const LoweredSchedule lowered = lower_evaluation(setup_.plan, window.second, links_);
    std::vector<LossSums> sums(workers_.size());
    std::vector<Tensors> window_outputs(static_cast<std::size_t>(window.second));
    FailureLog failures;
    run([&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      sums[r] = workers_[r]->evaluate(lowered, *window.first, model,
                                      outputs == nullptr ? nullptr : &window_outputs,
                                      recovers() ? &failures : nullptr);
    });
    if (const auto failure = recovers() ? first_failure(*world_, failures) : std::nullopt) {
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

LossSums Session::run_forward(const Model& model, BatchStream& stream,
                              const std::function<bool()>& stop_requested,
                              std::vector<Tensors>* outputs) {
  MicrobatchStream microbatches(stream, model, setup_.plan);
  StreamFeed feed(microbatches, model);
  int64_t count = 0;
  const auto next_window = [&](int64_t max_batches) {
    feed.advance(count);
    count = feed.load(max_batches);
    return std::pair(&feed, count);
  };
  return run_forward(model, next_window, stop_requested, outputs);
}

LossSums Session::evaluate(const Dataset& dataset, int64_t batch,
                           const std::function<bool()>& stop_requested) {
  const Model& model = model_for(*setup_.model, ModelPurpose::kEvaluate);
  const auto order = std::make_shared<std::vector<int64_t>>(dataset.size());
  std::iota(order->begin(), order->end(), 0);
  const int64_t size = forward_microbatch_size(model, setup_.plan, batch);
  std::optional<DatasetFeed> feed;
  int64_t first = 0;
  const auto next_window = [&](int64_t max_batches) {
    const DatasetFeed& rest = feed.emplace(dataset, order, size, first, 1, model.dtype(), &model);
    first += max_batches;
    return std::pair(&rest, std::min(max_batches, rest.num_steps()));
  };
  return sum_over_processes(run_forward(model, next_window, stop_requested, nullptr));
}

LossSums Session::evaluate(BatchStream& stream, const std::function<bool()>& stop_requested) {
  const Model& model = model_for(*setup_.model, ModelPurpose::kEvaluate);
  return sum_over_processes(run_forward(model, stream, stop_requested, nullptr));
}

std::vector<Tensors> Session::predict(BatchStream& stream,
                                      const std::function<bool()>& stop_requested) {
  std::vector<Tensors> outputs;
  bool stopped = false;
  run_forward(
      model_for(*setup_.model, ModelPurpose::kPredict), stream,
      [&] { return stopped = stop_requested && stop_requested(); }, &outputs);
  return stopped ? std::vector<Tensors>() : gather_outputs(std::move(outputs));
}

// Fills in the outputs of the batches that ended in other processes.
std::vector<Tensors> Session::gather_outputs(std::vector<Tensors> outputs) {
  std::vector<NamedTensor> own;  // each with its batch's number in place of a layer
  for (std::size_t batch = 0; batch < outputs.size(); ++batch) {
    for (const at::Tensor& output : std::exchange(outputs[batch], {})) {
      own.push_back({std::to_string(own.size()), std::to_string(batch), output});
    }
  }
  for (const NamedTensor& output : all_gather(*world_, own)) {
    outputs.at(std::stoul(output.layer)).push_back(output.tensor);
  }
  return outputs;
}

LossSums Session::sum_over_processes(const LossSums& own) {
  const auto to_text = [](const LossSums& sums) {
    return fmt::format("{:a} {} {} {} {:a}", sums.loss, sums.correct, sums.samples,
                       sums.predictions, sums.weight);
  };
  const auto from_text = [](const std::string& text) -> LossSums {
    const std::vector<std::string> parts = split(text, ' ');
    return {std::strtod(parts.at(0).c_str(), nullptr), std::stoll(parts.at(1)),
            std::stoll(parts.at(2)), std::stoll(parts.at(3)),
            std::strtod(parts.at(4).c_str(), nullptr)};
  };
  LossSums all;
  for (const std::string& text : world_->gather(to_text(own), kPatienceS)) {
    all += from_text(text);
  }
  return from_text(world_->broadcast(to_text(all), kPatienceS));
}

// Replicas see different samples, so their running statistics differ. Each weighs by what it saw
// since the last time; one that saw nothing since, by nothing.
void Session::average_buffers() {
  run([this](int rank) {
    for (const int stage : setup_.plan.stages_of_rank(rank)) {
      workers_[static_cast<std::size_t>(rank)]->held(stage).average_buffers();
    }
  });
}

}  // namespace millrace
