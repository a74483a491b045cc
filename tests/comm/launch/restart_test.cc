#include "millrace/comm/launch/restart.h"

#include <gmock/gmock.h>

#include <csignal>

#include "millrace/comm/launch/left_out.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

LaunchPlan ten_workers_on_four_processes(std::optional<int> min_workers) {
  LaunchPlan plan;
  plan.num_processes = 4;
  plan.num_workers = 10;  // 3, 3, 2, 2
  plan.hosts = {{"a", 1}, {"b", 2}, {"c", 5}};
  plan.restart.min_workers = min_workers;
  return plan;
}

std::string layout_after(std::optional<int> min_workers, const std::vector<int>& lost) {
  const LaunchPlan plan = without_processes(ten_workers_on_four_processes(min_workers), lost);
  std::string text = std::to_string(plan.num_workers) + "/" + std::to_string(plan.num_processes);
  for (const HostPlace& place : place_on_hosts(plan.hosts, plan.num_processes)) {
    text += " " + place.host;
  }
  return text;
}

TEST(RestartPlanTest, ALostProcessTakesItsWorkersAndItsSlotAlong) {
  EXPECT_EQ(layout_after(1, {0}), "7/3 b b c");
  EXPECT_EQ(layout_after(1, {2}), "8/3 a b c");
  EXPECT_EQ(layout_after(1, {1, 2}), "5/2 a c");
  EXPECT_EQ(layout_after(8, {3}), "8/3 a b b");
}

TEST(RestartPlanTest, ItIsReplacedWhereTooFewWouldBeLeft) {
  EXPECT_EQ(layout_after(std::nullopt, {2}), "10/4 a b b c");
  EXPECT_EQ(layout_after(8, {1}), "10/4 a b b c");
  EXPECT_EQ(layout_after(8, {1, 3}), "8/3 a b b");
  EXPECT_EQ(layout_after(1, {0, 1, 2, 3}), "10/4 a b b c");
}

TEST(RestartNoteTest, ProcessZeroPointsToTheRestartsOfAnotherLauncher) {
  ParallelConfig parallel;
  WorldPlace place;
  place.num_processes = 2;
  place.started_by = "torchrun";
  EXPECT_EQ(foreign_launcher_note(place, parallel), "");
  parallel.max_restarts = 1;
  EXPECT_THAT(foreign_launcher_note(place, parallel), HasSubstr("torchrun --max-restarts"));
  place.started_by = "slurm";
  EXPECT_THAT(foreign_launcher_note(place, parallel), HasSubstr("sbatch --requeue"));
  place.started_by = "mpirun";
  EXPECT_THAT(foreign_launcher_note(place, parallel), HasSubstr("--resume auto --run-dir"));
  place.process = 1;
  EXPECT_EQ(foreign_launcher_note(place, parallel), "");
  place.process = 0;
  place.started_by = "millrace";
  EXPECT_EQ(foreign_launcher_note(place, parallel), "");
}

TEST(LeftOutTest, ALossExplainsAFailureOnlyUntilTrainingHasContinued) {
  std::vector<ProcessEnd> ends(2);
  ends[0].failure = JobFailure{1, Error(ErrorCode::kTimeout, "waited")};
  ends[1].process = 1;
  ends[1].how = ProcessEnd::How::kSignal;
  ends[1].value = SIGKILL;
  LeftOutProcesses left_out(2);
  const auto cause = [&] { return first_cause(left_out.suspects(ends)).value().message(); };

  left_out.observe(50, 10);
  left_out.add(1, 10);
  left_out.observe(52, 11);  // in flight
  left_out.observe(52, 13);
  left_out.observe(40, 14);  // back to the replicas
  EXPECT_THAT(cause(), HasSubstr("was killed"));
  left_out.observe(41, 15);
  EXPECT_THAT(cause(), HasSubstr("waited"));
}

}  // namespace
}  // namespace millrace
