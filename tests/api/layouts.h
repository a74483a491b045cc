// A small classifier on the layouts that a Trainer treats differently. Processes are threads that
// connect over loopback.
#pragma once

#include <ATen/ops/arange.h>
#include <gmock/gmock.h>

#include <thread>

#include "millrace/api/script_trainer.h"
#include "millrace/api/trainer.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/job_board.h"
#include "tests/base/caught.h"
#include "tests/support/files_and_output.h"
#include "tests/support/full_check.h"
#include "tests/support/torch/tiny.h"

namespace millrace::testing {

struct Layout {
  std::string settings;  // separated by spaces; a key without a table is of [parallel]
  int processes = 1;
};

inline const std::string kPipeline = "workers=2 stages=2 microbatches=2";
inline const std::string kReplicas = "workers=2 plan=data-parallel";

// With a flush and rule bsp, and without ZeRO.
inline std::vector<Layout> plain_layouts() {
  std::vector<Layout> all = {{"workers=1"},
                             {kPipeline},
                             {kPipeline + " schedule=zb-h1 train.clip_norm=0.1"},
                             {kReplicas},
                             {kReplicas + " bucket_bytes=64"},
                             {"workers=2 split=tensor"},
                             {kPipeline, 2}};
  if (is_full_check()) {
    all.insert(all.end(), {{kReplicas + " bucket_bytes=64", 2},
                           {"workers=4 stages=2 replicas=2 microbatches=2 bucket_bytes=64", 2},
                           {"workers=2 microbatches=2 schedule=1f1b-interleaved"},
                           {"workers=2 microbatches=4 schedule=bitpipe"},
                           {"workers=2 stages=1 replicas=1", 2}});
  }
  return all;
}

inline std::vector<Layout> pausing_layouts() {
  std::vector<Layout> all = plain_layouts();
  all.insert(all.end(), {{kReplicas + " shard=zero-1"},
                         {kReplicas + " shard=zero-3 recompute=stage", is_full_check() ? 2 : 1},
                         {kReplicas + " rule=local-sgd rule.tau=3"},
                         {kReplicas + " rule=pipe-sgd"}});
  return all;
}

// The identity. A pass fails if the largest input is one of these values.
class Tripwire final : public Layer {
 public:
  static constexpr double kThrowsForward = 101;
  static constexpr double kThrowsBackward = 102;
  static constexpr double kSpoilsGradient = 103;

  Tripwire() : Layer("tripwire") {}
  const char* kind() const override { return "tripwire"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs[0]; }
  std::vector<ParameterSpec> parameters() const override { return {{"unused", {1}, 0.0, 1.0}}; }
  at::Tensor forward(const LayerContext&, at::TensorList inputs, const Tensors&,
                     Tensors& saved) const override {
    saved = {inputs[0].max()};
    if (saved[0].item<double>() == kThrowsForward) {
      throw std::runtime_error("tripped");
    }
    return inputs[0];
  }
  Tensors backward_input(const LayerContext&, Tensors& saved, const Tensors&,
                         const at::Tensor& grad, bool needed, Tensors& kept) const override {
    kept = saved;
    return needed ? Tensors{grad} : Tensors{};
  }
  void backward_weight(const LayerContext&, const Tensors& kept,
                       const Tensors& sums) const override {
    if (kept[0].item<double>() == kThrowsBackward) {
      throw std::runtime_error("tripped");
    }
    sums[0].add_(kept[0].item<double>() == kSpoilsGradient ? std::nan("") : 0.0);
  }
};

// Its batch norm sees one value per sample and channel.
inline Model classifier() {
  Model model{"classifier", {{4, 1, 1}, at::kDouble}, {{}, at::kLong}, {}, {}, cross_entropy()};
  model.append(std::make_unique<Tripwire>());
  model.append(conv2d("conv", 4, 6, 1, 0, 1));
  model.append(tanh("tanh"));
  model.append(batch_norm2d("bn", 6));
  model.append(flatten("flatten"));
  model.append(linear("fc", 6, 4));
  return model;
}

inline Batch labelled(int64_t number, int64_t samples = 8) {
  return {at::arange(4 * samples, at::kDouble).add(number).square().sin().view({samples, 4, 1, 1}),
          at::arange(samples).add(number).remainder(4)};
}

inline std::vector<StepInput> labelled_steps(int64_t count) {
  std::vector<StepInput> steps;
  for (int64_t number = 0; number < count; ++number) {
    steps.push_back({labelled(number)});
  }
  return steps;
}

inline DoneEvent fit_steps(Trainer& trainer, int64_t count, int64_t epochs = 1) {
  BatchList train(labelled_steps(count));
  BatchList test({StepInput{labelled(99)}});
  return trainer.fit(train, &test, epochs);
}

inline StateDict whole_state(Trainer& trainer) {
  StateDict state = trainer.state_dict();
  state.merge(trainer.optimizer_state());
  return state;
}

// The tolerance is for float64 sums in another order.
inline void expect_state(const StateDict& found, const StateDict& expected) {
  ASSERT_EQ(found.size(), expected.size());
  for (const auto& [name, tensor] : expected) {
    EXPECT_LT(found.at(name).sub(tensor).abs().max().item<double>(), 1e-12) << name;
  }
}

class LayoutTest : public ::testing::Test {
 protected:
  LayoutTest() {
    static const TemporaryFolder cache;
    ::setenv("MILLRACE_CACHE", cache.path().c_str(), 1);
    folder_.write(
        "run.toml",
        "[train]\nbatch = 8\nlr = 0.05\nmomentum = 0.9\n[[train.groups]]\nparameters = [\"*\"]\n");
  }

  RunConfig config_of(const Layout& layout) const {
    std::vector<std::string> settings = split("threads=1 collective=ring " + layout.settings, ' ');
    for (std::string& setting : settings) {
      setting.insert(0, setting.find('.') < setting.find('=') ? "" : "parallel.");
    }
    return load_config(folder_.path("run.toml"), settings);
  }

  // Calls `work` in every process, and returns the final state. Each run has a new folder.
  StateDict run(const Layout& layout, const std::function<void(ScriptTrainer&)>& work,
                const std::string& resume = "") {
    const RunConfig config = config_of(layout);
    const JobBoard board = JobBoard::create(layout.processes);
    ++num_runs_;
    StateDict result;
    const auto run_process = [&](int process) {
      SCOPED_TRACE(layout.settings + " in process " + std::to_string(process) + " of " +
                   std::to_string(layout.processes));
      WorldPlace place;
      if (layout.processes > 1) {
        place.process = process;
        place.num_processes = layout.processes;
        place.engine = "gloo";
        place.store_host = "127.0.0.1";
        place.board_fd = board.fd();
      }
      try {
        ScriptTrainer trainer(
            config, classifier(), labelled(0),
            {.run_dir = last_run(), .resume = resume, .profile_s = 0, .place = place});
        work(trainer);
        const StateDict state = whole_state(trainer);
        if (process == 0) {
          result = state;
        }
      } catch (const std::exception& error) {
        ADD_FAILURE() << error.what();
      }
    };
    std::vector<std::jthread> others;
    for (int process = 1; process < layout.processes; ++process) {
      others.emplace_back(run_process, process);
    }
    run_process(0);
    return result;
  }

  StateDict after_steps(const Layout& layout, int64_t count) {
    return run(layout, [count](Trainer& trainer) { fit_steps(trainer, count); });
  }

  std::string last_run() const { return folder_.path("run" + std::to_string(num_runs_)); }

 private:
  TemporaryFolder folder_;
  int num_runs_ = 0;
};

}  // namespace millrace::testing
