// Reading, writing, updating and saving a Trainer's state from outside.
#include <ATen/ops/scalar_tensor.h>

#include <filesystem>

#include "millrace/api/script_trainer.h"
#include "tests/api/layouts.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;
using TrainerState = LayoutTest;

TEST_F(TrainerState, ACustomUpdateEqualsTheBuiltinOne) {
  for (Layout layout : plain_layouts()) {
    layout.settings += " train.momentum=0";
    SCOPED_TRACE(layout.settings);
    const StateDict found = run(layout, [&](ScriptTrainer& trainer) {
      trainer.set_update([](const StepGradients&) -> StateDict { throw std::range_error("mine"); });
      EXPECT_ANY_THROW(trainer.step(labelled(0)));
      trainer.set_update([&](const StepGradients& step) {
        const StateDict before = trainer.state_dict();
        StateDict after;
        for (const auto& [name, gradient] : step.gradients) {
          after[name] = before.at(name).sub(gradient, 0.05);
        }
        return after;
      });
      fit_steps(trainer, 3);
      trainer.step(labelled(3));
      trainer.set_update({});
      trainer.step(labelled(4));
    });
    expect_state(found, after_steps(layout, 5));
  }
}

TEST_F(TrainerState, ACustomUpdateLastsUntilAnExternalModelTakesOver) {
  const RunConfig config = config_of({"workers=1"});
  Trainer trainer(config, classifier(), labelled(0));
  int updates = 0;
  trainer.set_update([&updates](const StepGradients&) {
    ++updates;
    return StateDict();
  });
  trainer.step(labelled(0));
  EXPECT_EQ(updates, 1);
  trainer.replace_model(
      config, ExternalModel{[](double) { return StepEvent(); }, [] { return StateDict(); }});
  trainer.step(labelled(1));
  EXPECT_EQ(updates, 1);
}

TEST_F(TrainerState, AnExternalModelTrainsAndResumesWithoutAProfile) {
  const TemporaryFolder folder;
  const RunConfig config = config_of({"workers=1"});
  const at::Tensor calls = at::scalar_tensor(0, at::kLong);
  const auto step = [&calls](double /*lr_scale*/) {
    calls.add_(1);
    return StepEvent();
  };
  const ExternalModel external{step,
                               [&calls] {
                                 return StateDict{{"calls", calls}};
                               },
                               "classifier"};

  Trainer adapted(config, external, {.run_dir = folder.path("run")});
  EXPECT_EQ(fit_steps(adapted, 3).steps, 3);
  adapted.close();
  EXPECT_FALSE(std::filesystem::exists(folder.path("run/profile.json")));

  ScriptTrainer resumed(config, external, {.resume = folder.path("run")});
  EXPECT_TRUE(resumed.aliases().empty());
  resumed.step({});
  EXPECT_EQ(resumed.steps_done(), 4);
  EXPECT_EQ(resumed.read_state({"calls"}).at("calls").item<int64_t>(), 4);
}

TEST_F(TrainerState, AnExternalModelNeedsBothFunctions) {
  const RunConfig config = config_of({"workers=1"});
  const ExternalModel stateless{[](double) { return StepEvent(); }, {}};
  EXPECT_EQ(caught([&] { Trainer(config, stateless, {}); }).code(), ErrorCode::kInvalidArgument);
}

TEST_F(TrainerState, AnUpdateMayComputeItsGradientsAgain) {
  run({kPipeline, 2}, [&](ScriptTrainer& trainer) {
    trainer.set_update([&](const StepGradients& step) {
      const at::Tensor first = step.gradients.at("conv.weight").clone();
      const StepGradients again = trainer.compute_gradients(labelled(trainer.steps_done()));
      EXPECT_EQ(again.loss, step.loss);
      EXPECT_TRUE(again.gradients.at("conv.weight").equal(first));
      return StateDict();
    });
    EXPECT_EQ(fit_steps(trainer, 4).steps, 4);
  });
}

TEST_F(TrainerState, MethodsThatOwnTheUpdateSaySo) {
  for (const std::string setting : {" schedule=pipedream", " rule=local-sgd", " shard=zero-1"}) {
    run({kReplicas + setting}, [&](ScriptTrainer& trainer) {
      const Error error =
          caught([&] { trainer.set_update([](const StepGradients&) { return StateDict(); }); });
      EXPECT_EQ(error.key(), "parallel." + setting.substr(1, setting.find('=') - 1));
    });
  }
}

TEST_F(TrainerState, LoadedStateReachesEveryCopy) {
  std::vector<Layout> layouts = pausing_layouts();
  layouts.push_back({kReplicas + " rule=diloco"});
  for (const Layout& layout : layouts) {
    run(layout, [&](ScriptTrainer& trainer) {
      const StateDict initial = whole_state(trainer);
      fit_steps(trainer, 3);
      const StateDict trained = whole_state(trainer);
      trainer.load_state(initial);
      EXPECT_THAT(
          caught([&] {
            trainer.load_state({{"fc.bias", trained.at("fc.bias")}, {"fc.weight", at::zeros({1})}});
          }).message(),
          HasSubstr("expected shape [4, 6]"));
      fit_steps(trainer, 3);
      expect_state(whole_state(trainer), trained);
    });
  }
}

TEST_F(TrainerState, AliasesFollowTheWorkersAndWriteToThem) {
  for (const std::string& settings : {kPipeline, kReplicas}) {
    const StateDict expected = run({settings}, [&](ScriptTrainer& trainer) {
      for (const StepInput& input : labelled_steps(4)) {
        trainer.step(input.batch);
        StateDict values = trainer.read_state({"fc.weight", "conv.bias/velocity"});
        for (auto& [name, tensor] : values) {
          tensor.mul_(0.5);
        }
        trainer.load_state(values);
      }
    });
    StateDict aliases;
    const StateDict found = run({settings}, [&](ScriptTrainer& trainer) {
      aliases = trainer.aliases();
      trainer.add_callback({.on_step = [&](const StepEvent&) {
        aliases.at("fc.weight").mul_(0.5);
        aliases.at("conv.bias/velocity").mul_(0.5);
      }});
      fit_steps(trainer, 4);
    });
    expect_state(found, expected);
    EXPECT_EQ(aliases.contains("bn.running_mean"), settings == kPipeline);
    for (const auto& [name, tensor] : aliases) {
      EXPECT_TRUE(tensor.equal(found.at(name))) << name;
      EXPECT_EQ(tensor.storage().nbytes(), tensor.nbytes());
    }
  }
}

TEST_F(TrainerState, MomentumMayRiseFromZeroAndResume) {
  const auto train_to = [](int64_t last) {
    return [last](ScriptTrainer& trainer) {
      for (int64_t step = trainer.steps_done(); step < last; ++step) {
        trainer.step(labelled(step), {{.momentum = 0.2 * static_cast<double>(step)}});
      }
      trainer.save_checkpoint();
    };
  };
  for (const std::string& settings : {kReplicas, kReplicas + " shard=zero-2"}) {
    const Layout without{settings + " train.momentum=0"};
    const StateDict expected = run({settings}, train_to(5));
    run(without, train_to(3));
    expect_state(run(without, train_to(5), last_run()), expected);
  }
}

TEST_F(TrainerState, ACheckpointHoldsWhatTheCallbacksOfItsStepChanged) {
  const Layout layout{kPipeline, 2};
  const auto train_to = [](int calls) {
    return [calls](ScriptTrainer& trainer) {
      UserState state = trainer.take_user_state();
      EXPECT_EQ(std::ssize(state.text), trainer.position().epoch);
      EXPECT_TRUE(state.text.empty() || state.tensors.at("mine").equal(at::arange(3)));
      trainer.set_user_state([&] { return state.text; },
                             [] {
                               return StateDict{{"mine", at::arange(3)}};
                             });
      trainer.add_epoch_callback([&](int64_t, int64_t) {
        state.text += 'x';
        trainer.set_learning_rate(0.01 / static_cast<double>(state.text.size()));
      });
      for (int call = 0; call < calls; ++call) {
        fit_steps(trainer, 2);
      }
    };
  };
  const StateDict expected = run(layout, train_to(4));
  run(layout, train_to(2));
  expect_state(run(layout, train_to(4), last_run()), expected);
}

TEST_F(TrainerState, AReplacedModelContinuesInTheMiddleOfAnEpoch) {
  const Layout layout{"workers=2 stages=2 microbatches=2", 2};
  const StateDict found = run(layout, [&](ScriptTrainer& trainer) {
    trainer.add_callback({.on_step = [&](const StepEvent& event) {
      if (event.step == 2) {
        trainer.request_stop();
      }
    }});
    fit_steps(trainer, 5);
    const StateDict weights = trainer.state_dict();
    trainer.replace_model(config_of({layout.settings + " schedule=gpipe"}), classifier(),
                          labelled(0), trainer.optimizer_state());
    trainer.load_state(weights);
    EXPECT_EQ(trainer.plan().schedule, "gpipe");
    EXPECT_EQ(fit_steps(trainer, 5).steps, 3);
  });
  expect_state(found, after_steps(layout, 5));
}

}  // namespace
}  // namespace millrace::testing
