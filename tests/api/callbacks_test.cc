// What the callbacks of a Trainer may do.
#include "tests/api/layouts.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;
using TrainerCallbacks = LayoutTest;

TEST_F(TrainerCallbacks, SeeAndSaveExactlyTheirStep) {
  for (const Layout& layout : pausing_layouts()) {
    SCOPED_TRACE(layout.settings);
    const TensorData data(labelled(50, 11).input, labelled(50, 11).target, 4);
    const auto observe = [&data](Trainer& trainer) {
      StateDict seen = whole_state(trainer);
      seen["outputs"] = trainer.predict(labelled(7).input).add(trainer.evaluate(data).loss);
      return seen;
    };
    StateDict expected;
    run(layout, [&](Trainer& trainer) {
      trainer.add_callback({.on_done = [&](const DoneEvent&) { expected = observe(trainer); }});
      fit_steps(trainer, 2);
    });
    StateDict seen;
    const StateDict last = run(layout, [&](Trainer& trainer) {
      trainer.add_callback({.on_step = [&](const StepEvent& event) {
        EXPECT_EQ(trainer.position().step, event.step);
        if (event.step == 2) {
          seen = observe(trainer);
          trainer.save_checkpoint(last_run() + "/best");
        }
      }});
      EXPECT_EQ(fit_steps(trainer, 7).steps, 7);
    });
    expect_state(seen, expected);
    expect_state(run(
                     layout, [&](Trainer& trainer) { EXPECT_EQ(fit_steps(trainer, 7).steps, 5); },
                     last_run() + "/best"),
                 last);
  }
}

TEST_F(TrainerCallbacks, DetailsAreNotesUnlessTheyHaveAHandler) {
  int all = 0;
  int notes = 0;
  int details = 0;
  run(pausing_layouts().front(), [&](Trainer& trainer) {
    trainer.add_callback({.on_note = [&](const std::string&) { ++all; }});
    trainer.add_callback({.on_note = [&](const std::string&) { ++notes; },
                          .on_detail = [&](const std::string&) { ++details; }});
    fit_steps(trainer, 1);
  });
  EXPECT_GT(details, 0);
  EXPECT_EQ(all, notes + details);
}

TEST_F(TrainerCallbacks, ChangeTheNextRateAndStopWithoutChangingOtherNumbers) {
  for (const Layout& layout : pausing_layouts()) {
    SCOPED_TRACE(layout.settings);
    const StateDict expected = run(layout, [&](Trainer& trainer) {
      std::vector<StepInput> steps = labelled_steps(5);
      for (int step = 0; step < 5; ++step) {
        steps[step].groups = {{.lr = 0.05 / (step + 1)}};
      }
      BatchList train(steps);
      trainer.fit(train, nullptr, 1);
    });
    const StateDict found = run(layout, [&](Trainer& trainer) {
      trainer.add_callback({.on_step = [&](const StepEvent& event) {
        EXPECT_EQ(event.lr, 0.05 / event.step);
        trainer.set_learning_rate(0.05 / (event.step + 1));
        if (event.step == 5) {
          trainer.request_stop();
        }
      }});
      EXPECT_FALSE(fit_steps(trainer, 20).interrupted);
    });
    expect_state(found, expected);
  }
}

TEST_F(TrainerCallbacks, OfOtherEventsMayUseTheTrainerWithoutAFlush) {
  const Layout layout{"workers=2 stages=2 schedule=pipedream", 2};
  int evaluations = 0;
  StateDict seen;
  const StateDict last = run(layout, [&](Trainer& trainer) {
    Callback callback;
    callback.on_start = [&](const StartEvent&) { trainer.save_checkpoint(); };
    callback.on_step = [&](const StepEvent&) {
      EXPECT_EQ(caught([&] { trainer.state_dict(); }).code(), ErrorCode::kUnsupported);
      EXPECT_THAT(caught([&] { trainer.set_learning_rate(1); }).message(), HasSubstr("on_eval"));
    };
    callback.on_eval = [&](const EvalEvent& event) {
      ++evaluations;
      BatchList test({StepInput{labelled(99)}});
      EXPECT_EQ(trainer.evaluate(test).loss, event.loss);
    };
    callback.on_checkpoint = [&](const CheckpointEvent&) { seen = whole_state(trainer); };
    trainer.add_callback(callback);
    fit_steps(trainer, 6);
  });
  EXPECT_EQ(evaluations, 1);
  expect_state(seen, last);
}

TEST_F(TrainerCallbacks, CannotTrainCloseOrUseAnotherThread) {
  const StateDict found = run({kPipeline}, [&](Trainer& trainer) {
    trainer.add_callback({.on_step = [&](const StepEvent&) {
      EXPECT_THAT(caught([&] { trainer.step(labelled(0)); }).message(), HasSubstr("callback"));
      EXPECT_THAT(caught([&] { fit_steps(trainer, 1); }).message(), HasSubstr("callback"));
      EXPECT_THAT(caught([&] { trainer.close(); }).message(), HasSubstr("callback"));
      const std::jthread other([&] {
        EXPECT_THAT(caught([&] { trainer.state_dict(); }).message(), HasSubstr("another thread"));
      });
      trainer.add_callback({});
    }});
    fit_steps(trainer, 3);
  });
  expect_state(found, after_steps({kPipeline}, 3));
}

TEST_F(TrainerCallbacks, AnExceptionStopsTheRunAndLosesNothing) {
  run({kPipeline}, [&](Trainer& trainer) {
    trainer.add_callback({.on_step = [](const StepEvent& event) {
      if (event.step == 3 || event.step == 9) {
        throw std::range_error("mine");
      }
    }});
    EXPECT_THROW(fit_steps(trainer, 2, 3), std::range_error);
    EXPECT_EQ(trainer.steps_done(), 3);
    EXPECT_EQ(fit_steps(trainer, 2, 3).steps, 3) << "the same call finishes the stopped one";
    EXPECT_THROW(fit_steps(trainer, 2, 10), std::range_error);
    EXPECT_EQ(fit_steps(trainer, 2, 2).steps, 3) << "another trains further epochs";
  });
}

TEST_F(TrainerCallbacks, OnlyANewStopRequestInterruptsAPrediction) {
  run({kPipeline}, [&](Trainer& trainer) {
    trainer.step(labelled(0));
    int polls = 0;
    trainer.add_observer({.stop_requested = [&polls] { return ++polls > 2; }});
    const at::Tensor inputs = labelled(0, 300).input;
    EXPECT_EQ(caught([&] { trainer.predict(inputs); }).code(), ErrorCode::kInterrupted);
    EXPECT_EQ(trainer.predict(inputs).size(0), 300);
  });
}

TEST_F(TrainerCallbacks, PauseARunOnADataSetToo) {
  DataSplits data{std::make_unique<TensorData>(labelled(0, 43).input, labelled(0, 43).target, 4),
                  nullptr};
  Trainer trainer(config_of({kPipeline + " train.epochs=2"}), classifier(), std::move(data),
                  {.run_dir = last_run(), .profile_s = 0});
  at::Tensor frozen;
  trainer.add_callback({.on_step = [&](const StepEvent& event) {
    if (event.step == 4) {
      frozen = trainer.state_dict().at("fc.weight");
      trainer.set_learning_rate(0);
    }
  }});
  EXPECT_EQ(trainer.fit().samples, 86);
  EXPECT_TRUE(trainer.state_dict().at("fc.weight").equal(frozen));
}

}  // namespace
}  // namespace millrace::testing
