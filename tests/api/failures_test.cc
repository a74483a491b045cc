// What a Trainer keeps when a call fails.
#include "tests/api/layouts.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;
using TrainerFailures = LayoutTest;

Batch with_last_input(double value) {
  const Batch batch = labelled(0);
  batch.input[-1][0].fill_(value);
  return batch;
}

std::vector<StepInput> failing_steps() {
  const Batch bad_label = labelled(0);
  bad_label.target[0].fill_(4);
  return {{bad_label},
          {with_last_input(std::nan(""))},
          {with_last_input(Tripwire::kThrowsForward)},
          {with_last_input(Tripwire::kThrowsBackward)},
          {with_last_input(Tripwire::kSpoilsGradient)},
          {labelled(0, 1)},
          {labelled(0), {{.lr = -1.0}}}};
}

TEST_F(TrainerFailures, FailedCallsLeaveNoTrace) {
  for (const Layout& layout : pausing_layouts()) {
    SCOPED_TRACE(layout.settings);
    const StateDict expected = run(layout, [&](Trainer& trainer) {
      for (const StepInput& good : labelled_steps(std::ssize(failing_steps()))) {
        trainer.step(good.batch);
      }
    });
    const StateDict found = run(layout, [&](Trainer& trainer) {
      for (const StepInput& bad : failing_steps()) {
        EXPECT_THROW(trainer.step(bad.batch, bad.groups), Error);
        trainer.step(labelled(trainer.steps_done()));
      }
      BatchList test(failing_steps());
      EXPECT_THROW(trainer.evaluate(test), Error);
      EXPECT_THAT(caught([&] {
                    trainer.predict(with_last_input(Tripwire::kThrowsForward).input);
                  }).message(),
                  HasSubstr("tripped"));
      EXPECT_THROW(trainer.save_checkpoint(last_run() + "/config.toml/x"), Error);
      EXPECT_EQ(trainer.predict(labelled(0).input).size(0), 8);
    });
    expect_state(found, expected);
  }
}

TEST_F(TrainerFailures, FitSavesTheLastGoodStepAndContinues) {
  for (const Layout& layout : plain_layouts()) {
    SCOPED_TRACE(layout.settings);
    const StateDict found = run(layout, [&](Trainer& trainer) {
      int64_t good = 0;
      for (const StepInput& bad : failing_steps()) {
        std::vector<StepInput> steps = labelled_steps(20);
        steps[good += 2] = bad;
        BatchList train(steps);
        EXPECT_THROW(trainer.fit(train, nullptr, 1), Error);
        EXPECT_EQ(trainer.steps_done(), good);
      }
      EXPECT_TRUE(std::filesystem::exists(last_run() + "/checkpoints/step-00000014"));
      fit_steps(trainer, 20);
    });
    expect_state(found, after_steps(layout, 20));
  }
}

TEST_F(TrainerFailures, MethodsWithoutAVoteDrainAndStayFinite) {
  for (const Layout& layout : std::vector<Layout>{{"workers=2 stages=2 schedule=pipedream", 2},
                                                  {kReplicas + " schedule=pipedream"},
                                                  {kPipeline + " schedule=pipedream-2bw"},
                                                  {kReplicas + " rule=asgd deal=on-demand"},
                                                  {kReplicas + " rule=gradient-flow"},
                                                  {kReplicas + " rule=diloco"}}) {
    const StateDict state = run(layout, [&](Trainer& trainer) {
      for (const StepInput& bad : failing_steps()) {
        std::vector<StepInput> steps = labelled_steps(12);
        steps[3] = bad;
        BatchList train(steps);
        EXPECT_THROW(trainer.fit(train, nullptr, 1), Error);
        fit_steps(trainer, 12);
      }
    });
    for (const auto& [name, tensor] : state) {
      EXPECT_TRUE(tensor.isfinite().all().item<bool>()) << layout.settings << ": " << name;
    }
  }
}

TEST_F(TrainerFailures, AShortBatchStaysWholeForBatchNorm) {
  const auto work = [](Trainer& trainer) {
    trainer.step(labelled(0, 3));
    trainer.step(labelled(1, 2));
  };
  const StateDict expected = run({"workers=1"}, work);
  expect_state(run({kPipeline}, work), expected);
  expect_state(run({kReplicas + " microbatches=2", 2}, work), expected);
}

}  // namespace
}  // namespace millrace::testing
