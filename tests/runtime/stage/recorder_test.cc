// What joined records say of a step: unbiased where updates come in a rhythm, unmoved by a hiccup.
#include "millrace/runtime/stage/recorder.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

namespace millrace {
namespace {

Trace join_all(const std::vector<const Recorder*>& recorders) {
  return join_traces(recorders, common_extent(recorders, kMaxTraceEvents));
}

// step_s of a first stage whose updates took `durations`, each of `num_steps` steps.
Trace joined(const std::vector<double>& durations, int64_t num_steps = 1,
             const std::vector<int64_t>& segment_starts = {0}) {
  Recorder recorder(0, {0}, 100, 10);
  double end_s = 100;
  int64_t microbatch = 0;
  for (const double duration : durations) {
    end_s += duration;
    microbatch = std::ranges::count(segment_starts, recorder.steps_done()) > 0 ? 0 : microbatch + 1;
    recorder.add(Action::of(ActionKind::kStep, 0, microbatch), end_s, end_s, 0, 0);
    recorder.step_done(end_s, num_steps);
  }
  Recorder last(1, {1}, 100, 10);
  return join_all({&last, &recorder});
}

TEST(JoinTraces, AnEvenStepIsItself) {
  const Trace trace = joined({1, 1, 1, 1, 1, 1});
  EXPECT_EQ(trace.num_steps, 6);
  EXPECT_DOUBLE_EQ(trace.step_s, 1);
}

TEST(JoinTraces, ARhythmOfShortAndLongStepsHasItsMean) {
  std::vector<double> durations;
  for (int i = 0; i < 40; ++i) {
    durations.push_back(i % 2 == 0 ? 1 : 2);
  }
  EXPECT_DOUBLE_EQ(joined(durations).step_s, 1.5);
}

TEST(JoinTraces, OneLongStepDoesNotCount) {
  std::vector<double> durations(40, 1.0);
  durations[20] = 50;
  EXPECT_DOUBLE_EQ(joined(durations).step_s, 1);
}

TEST(JoinTraces, AnUpdateOfSeveralStepsIsDividedByThem) {
  const Trace trace = joined({12, 12, 12, 12}, 3);
  EXPECT_EQ(trace.num_steps, 12);
  EXPECT_DOUBLE_EQ(trace.step_s, 4);
}

// Between the segments, after three updates of two steps each, lay an evaluation.
TEST(JoinTraces, WhatLiesBetweenSegmentsIsNoStep) {
  EXPECT_DOUBLE_EQ(joined({2, 2, 2, 1000, 2, 2}, 2, {0, 6}).step_s, 1);
  EXPECT_GT(joined({2, 2, 2, 1000, 2, 2}, 2, {0}).step_s, 1);
}

// A first replica that is done sooner, as one beside a server is; and replicas of unequal numbers.
TEST(JoinTraces, AStepEndsWithItsLastReplica) {
  for (const int more : {0, 1}) {
    Recorder fast(0, {0}, 100, 10);
    Recorder slow(1, {0}, 100, 10);
    for (int i = 1; i <= 6; ++i) {
      fast.step_done(100 + i, 1);
      slow.step_done(100 + 3 * i, 1);
    }
    for (int i = 0; i < more; ++i) {
      slow.step_done(130, 1);
    }
    const Trace trace = join_all({&fast, &slow});
    EXPECT_EQ(trace.num_steps, 6);
    EXPECT_DOUBLE_EQ(trace.step_s, more == 0 ? 3 : 1);
  }
}

TEST(JoinTraces, OfTooFewUpdatesTheWindowCounts) {
  EXPECT_EQ(joined({}).step_s, 0);
  Recorder recorder(0, {0}, 100, 10);
  recorder.add(Action::of(ActionKind::kForward, 0, 0), 101, 102, 0, 0);
  recorder.step_done(105, 1);
  EXPECT_DOUBLE_EQ(join_all({&recorder}).step_s, 4);
}

// Steps of 2 s, each followed by a checkpoint of 8 s.
TEST(JoinTraces, AStepThatIsASegmentLastsFromItsFirstActionToItsUpdate) {
  Recorder recorder(0, {0}, 0, 100);
  for (int step = 0; step < 20000; ++step) {
    const double start_s = 10.0 * step;
    recorder.add(Action::of(ActionKind::kForward, 0, 0), start_s, start_s + 1, 0, 0);
    recorder.add(Action::of(ActionKind::kStep, 0, 0), start_s + 1, start_s + 2, 0, 0);
    recorder.step_done(start_s + 2, 1);
  }
  const Trace trace = join_all({&recorder});
  EXPECT_DOUBLE_EQ(trace.step_s, 2);
  EXPECT_DOUBLE_EQ(trace.window_s, 199992);
  EXPECT_EQ(trace.num_steps, 20000);
}

// Neither the first steps nor the last are typical of this run.
TEST(JoinTraces, TheStepTimeOfALongRunIsOfAllItsPartsInBoundedMemory) {
  Recorder recorder(0, {0}, 0, 100);
  double now_s = 0;
  for (int step = 0; step < 300000; ++step) {
    now_s += step < 100000 ? 1 : (step < 200000 ? 2 : 3);
    recorder.step_done(now_s, 1);
  }
  EXPECT_LE(std::ssize(recorder.updates()), UpdateSample::kMaxUpdates);
  EXPECT_DOUBLE_EQ(join_all({&recorder}).step_s, 2);
}

// Step k takes the second from k on: `passes` forward passes, an update of each stage of the rank,
// and a reduction beside them.
void record_steps(Recorder& recorder, int num_steps, int passes) {
  for (int step = 0; step < num_steps; ++step) {
    for (int pass = 0; pass < passes; ++pass) {
      recorder.add(Action::of(ActionKind::kForward, 0, step), step, step + 0.5, 0, 0);
    }
    for (const int stage : recorder.stages()) {
      recorder.add(Action::of(ActionKind::kStep, stage, step), step + 0.5, step + 1, 0, 0);
      if (stage == recorder.stages().front()) {
        recorder.add_beside(Action::of(ActionKind::kReduce, stage, step), step, step + 0.5, 0, 8);
        recorder.step_done(step + 1, 1);
      }
    }
  }
}

std::vector<int64_t> steps_of_events(const std::vector<TraceEvent>& events) {
  std::vector<int64_t> steps;
  steps.reserve(events.size());
  for (const TraceEvent& event : events) {
    steps.push_back(event.action.first);
  }
  return steps;
}

TEST(TraceBudget, ARunThatFitsExactlyIsComplete) {
  Recorder recorder(0, {0}, 0, 40);
  record_steps(recorder, 10, 2);
  const Trace trace = join_all({&recorder});
  EXPECT_TRUE(trace.complete);
  EXPECT_FALSE(has_gap(trace));
  EXPECT_EQ(trace.ranks[0].events.size(), 30U);
  EXPECT_EQ(trace.ranks[0].beside.size(), 10U);
}

// Of 3 and of 8 events a step. The limit is the recorder's capacity, or less.
TEST(TraceBudget, AllRanksKeepTheSameFirstAndLastSteps) {
  for (const std::size_t capacity : {68U, 100U, 100000U}) {
    for (const int num_steps : {20, 1001}) {
      Recorder light(0, {0}, 0, capacity);
      Recorder heavy(1, {1, 2}, 0, capacity);
      record_steps(light, num_steps, 1);
      record_steps(heavy, num_steps, 5);
      const Trace trace = join_traces({&light, &heavy}, common_extent({&light, &heavy}, 68));
      EXPECT_FALSE(trace.complete);
      EXPECT_EQ(trace.num_steps, num_steps);
      EXPECT_DOUBLE_EQ(trace.ranks[1].compute_s, 2.5 * num_steps);
      std::vector<int64_t> steps = {0, 1};
      for (int step = num_steps - 6; step < num_steps; ++step) {
        steps.push_back(step);
      }
      for (const RankTrace& rank : trace.ranks) {
        const std::size_t per_step = rank.rank == 0 ? 2 : 7;
        std::vector<int64_t> expected;
        for (const int64_t step : steps) {
          expected.insert(expected.end(), per_step, step);
        }
        EXPECT_EQ(steps_of_events(rank.events), expected);
        EXPECT_EQ(steps_of_events(rank.beside), steps);
        EXPECT_EQ(rank.gap, (TraceGap{2 * per_step, 2, num_steps - 6}));
      }
    }
  }
}

TEST(TraceBudget, OfAStepThatDoesNotFitBothEndsAreKept) {
  Recorder recorder(0, {0}, 0, 8);
  record_steps(recorder, 3, 50);
  const RankTrace rank = join_all({&recorder}).ranks[0];
  EXPECT_EQ(steps_of_events(rank.events), (std::vector<int64_t>{0, 0, 2, 2, 2, 2, 2}));
  EXPECT_EQ(rank.gap, (TraceGap{2, 0, 3})) << "no whole step follows the gap";
}

TEST(TraceBudget, IsSharedByAnyNumberOfRanks) {
  for (const int num_ranks : {1, 3, 64, 4096}) {
    const std::size_t all = trace_events_per_rank(num_ranks) * static_cast<std::size_t>(num_ranks);
    EXPECT_LE(all, kMaxTraceEvents);
    EXPECT_GT(all, kMaxTraceEvents * 9 / 10);
  }
}

// 24 steps, the first five twice as long, with an evaluation before the thirteenth.
TEST(FirstSteps, AreWithoutWarmUpAndAStep) {
  Recorder recorder(3, {1}, 100, 4);
  double now_s = 100;
  for (int64_t step = 0; step < 24; ++step) {
    EXPECT_EQ(recorder.recent_steps().has_value(), step >= Recorder::kFirstSteps) << step;
    const double scale = step < Recorder::kWarmSteps ? 2 : 1;
    recorder.add(Action::of(ActionKind::kForward, 1, step), now_s, now_s + 3 * scale, 0, 0);
    recorder.add(Action::of(ActionKind::kSendForward, 1, step), now_s, now_s + 5 * scale, 4 * scale,
                 0);
    recorder.add(Action::of(ActionKind::kStep, 1, step % 12), now_s, now_s + 5 * scale, 3 * scale,
                 0);
    now_s += step == 12 ? 500 : 10 * scale;  // the evaluation, then the step
    recorder.step_done(now_s, 1);
  }
  const RankSteps steps = recorder.recent_steps().value();
  EXPECT_EQ(steps.times.rank, 3);
  EXPECT_EQ(steps.times.stages, std::vector<int>{1});
  EXPECT_TRUE(steps.times.events.empty());
  EXPECT_DOUBLE_EQ(steps.times.compute_s, 3);
  EXPECT_DOUBLE_EQ(steps.times.communicate_s, 1);
  EXPECT_DOUBLE_EQ(steps.times.wait_s, 4);
  EXPECT_DOUBLE_EQ(steps.times.synchronise_s, 3);
  EXPECT_DOUBLE_EQ(steps.times.update_s, 2);
  EXPECT_DOUBLE_EQ(steps.step_s(), 10);
}

// After steps of 1 s some of 3 s: looked at are those after the next 5 up to the next 8.
TEST(FirstSteps, AnotherLookIsOfLaterSteps) {
  Recorder recorder(0, {0}, 0, 4);
  auto steps = [&, now_s = 0.0](int count, double each_s) mutable {
    for (int i = 0; i < count; ++i) {
      recorder.add(Action::of(ActionKind::kForward, 0, i), now_s, now_s + each_s, 0, 0);
      now_s += each_s;
      recorder.step_done(now_s, 1);
    }
  };
  steps(20, 1);
  EXPECT_DOUBLE_EQ(recorder.recent_steps()->times.compute_s, 1);
  recorder.look_anew(5, 8);
  EXPECT_FALSE(recorder.recent_steps());
  steps(5, 1);
  steps(2, 3);
  EXPECT_FALSE(recorder.recent_steps());
  steps(1, 3);
  EXPECT_DOUBLE_EQ(recorder.recent_steps()->times.compute_s, 3);
  EXPECT_DOUBLE_EQ(recorder.recent_steps()->step_s(), 3);
}

TEST(FirstSteps, UpdatesOfSeveralStepsAreDividedByThem) {
  Recorder recorder(0, {0}, 0, 4);
  for (int64_t update = 0; update < 4; ++update) {
    recorder.add(Action::of(ActionKind::kForward, 0, update), 0, 16, 0, 0);
    recorder.step_done(16 * static_cast<double>(update + 1), 8);
  }
  const RankSteps steps = recorder.recent_steps().value();
  EXPECT_DOUBLE_EQ(steps.times.compute_s, 2);
  EXPECT_DOUBLE_EQ(steps.step_s(), 2);
}

}  // namespace
}  // namespace millrace
