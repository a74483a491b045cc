// The launcher under max_restarts, min_workers and regrouping, on the processes of
// helper_process.cc.
#include <fmt/format.h>
#include <gmock/gmock.h>

#include <algorithm>
#include <csignal>

#include "millrace/base/text.h"
#include "tests/comm/launch/launch_testing.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::Not;

// What process 0 printed for the word "attempt".
struct SeenAttempt {
  std::string launch_id;
  std::string job_id;
  std::string sizes;  // "restarts processes workers"
  std::string cause;
};

std::vector<SeenAttempt> attempts_of(const Printed& printed) {
  std::vector<SeenAttempt> attempts;
  for (const std::string& line : split(printed.out, '\n')) {
    if (const std::vector<std::string> parts = split(line, '|'); parts.size() == 6) {
      attempts.push_back(
          {parts[0], parts[1], fmt::format("{} {} {}", parts[2], parts[3], parts[4]), parts[5]});
    }
  }
  return attempts;
}

std::vector<std::string> sizes_of(const Printed& printed) {
  std::vector<std::string> sizes;
  for (const SeenAttempt& attempt : attempts_of(printed)) {
    sizes.push_back(attempt.sizes);
  }
  return sizes;
}

std::string stop_itself() { return fmt::format("raise={}", SIGSTOP); }
std::string fail_with(ErrorCode code) {
  return fmt::format("fail_with={}", static_cast<int>(code));
}

class RestartTest : public LaunchOverSshTest {
 protected:
  // In each attempt, process 0 prints it before any process follows `words`.
  LaunchPlan with_restarts(LaunchPlan plan, int max_restarts,
                           const std::vector<std::string>& words) {
    const std::string marks = folder_.path(std::to_string(num_plans_++));
    plan.argv = {"helper", "0:attempt"};
    for (int i = 0; i <= max_restarts; ++i) {
      const std::string folder = fmt::format("{}-{}", marks, i);
      std::filesystem::create_directory(folder);
      plan.argv.push_back(fmt::format("*@{0}:ready={1}:await_file={1}/0", i, folder));
    }
    plan.argv.insert(plan.argv.end(), words.begin(), words.end());
    plan.num_workers = 2 * plan.num_processes;
    plan.restart.max_restarts = max_restarts;
    plan.reconnect_s = 0.05;
    return plan;
  }
  LaunchPlan restarting(int num_processes, int max_restarts,
                        const std::vector<std::string>& words) {
    LaunchPlan plan = plan_of(num_processes, {});
    plan.grace_s = 0.2;
    plan.term_s = 0.05;
    return with_restarts(plan, max_restarts, words);
  }
  std::string await_go() const { return "await_file=" + folder_.path("go"); }

 private:
  int num_plans_ = 0;
};

TEST_F(RestartTest, EachAttemptKnowsTheLaunchTheCountAndTheCause) {
  const Printed printed = run(restarting(
      3, 5, {"2@0:train=7:raise=9", "0@1:raise=11", "1@2:exit=3", "*@0:deaf:sleep", "*@1:sleep"}));
  EXPECT_EQ(printed.status, 0) << printed.err;
  ASSERT_THAT(sizes_of(printed), ElementsAre("0 3 0", "1 3 0", "2 3 0", "3 3 0"));
  const std::vector<SeenAttempt> attempts = attempts_of(printed);
  EXPECT_EQ(attempts[0].launch_id.size(), 16U);
  EXPECT_EQ(attempts[3].launch_id, attempts[0].launch_id);
  EXPECT_NE(attempts[1].job_id, attempts[0].job_id);
  EXPECT_EQ(attempts[0].cause, "");
  EXPECT_THAT(attempts[1].cause, testing::MatchesRegex("process 2 .* signal 9 .* after step 7"));
  EXPECT_THAT(attempts[2].cause, testing::MatchesRegex("process 0 .* signal 11 .* while starting"));
  EXPECT_THAT(attempts[3].cause, HasSubstr("ended with status 3"));
  EXPECT_THAT(printed.err, HasSubstr("millrace: " + attempts[1].cause + "; restart 1 of 5\n"));
  EXPECT_EQ(std::count(printed.err.begin(), printed.err.end(), '\n'), 3) << printed.err;
}

TEST_F(RestartTest, TheLastFailureSaysThatNoRestartIsLeft) {
  const Printed printed = run(restarting(1, 2, {"0:train=4:raise=9"}));
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 1 0", "1 1 0", "2 1 0"));
  EXPECT_THAT(printed.err,
              testing::EndsWith("--resume; no restart is left (parallel.max_restarts = 2)\n"));
}

TEST_F(RestartTest, AFrozenProcessIsFoundByTheLauncherOrByItsPeers) {
  LaunchPlan alone = restarting(1, 1, {"0@0:" + stop_itself()});
  alone.restart.frozen_s = 0.1;
  const Printed printed = run(alone);
  EXPECT_EQ(printed.status, 0);
  EXPECT_THAT(attempts_of(printed).at(1).cause, HasSubstr("within parallel.timeout_s"));

  const Printed waited = run(restarting(2, 1, {"1@0:" + fail_with(ErrorCode::kTimeout)}));
  EXPECT_EQ(waited.status, 0);
  EXPECT_THAT(attempts_of(waited).at(1).cause, HasSubstr("failed as told"));
}

TEST_F(RestartTest, ErrorsThatWouldComeAgainAreNotRestarted) {
  const std::vector<std::pair<std::string, int>> cases = {{fail_with(ErrorCode::kBadFile), 2},
                                                          {fail_with(ErrorCode::kNoSpace), 1},
                                                          {fail_with(ErrorCode::kOutOfMemory), 1},
                                                          {fail_with(ErrorCode::kInternal), 1},
                                                          {"tell=diverged:raise=6", 1},
                                                          {"exit=2", 2},
                                                          {"done:exit=3", 1}};
  for (const auto& [words, status] : cases) {
    const Printed printed = run(restarting(2, 3, {"0:await_stop:lose", "1:" + words}));
    EXPECT_EQ(printed.status, status) << words;
    EXPECT_THAT(sizes_of(printed), ElementsAre("0 2 0")) << words;
    EXPECT_THAT(printed.err, Not(HasSubstr("restart"))) << words;
  }
}

TEST_F(RestartTest, ARequestedStopIsNotRestartedEvenIfAProcessIsLostMeanwhile) {
  start(restarting(2, 3, {"*:drain:" + ready() + ":await_stop_of_peer", "0:sleep", "1:raise=9"}));
  await_all(2);
  ::kill(launcher_, SIGUSR1);
  const Printed printed = finish();
  EXPECT_EQ(printed.status, 143);
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 2 0"));
  EXPECT_THAT(printed.err, HasSubstr("not restarting, because the run was asked to stop"));

  const Printed drained = run(restarting(2, 3, {"*:exit=143"}));
  EXPECT_EQ(drained.status, 143);
  EXPECT_THAT(sizes_of(drained), ElementsAre("0 2 0"));
}

TEST_F(RestartTest, LostProcessesAreNotReplacedDownToMinWorkers) {
  LaunchPlan plan = restarting(3, 3, {"0@0:raise=9", "1@1:raise=9", "0@2:raise=9"});
  plan.restart.min_workers = 3;
  const Printed printed = run(plan);
  EXPECT_EQ(printed.status, 0);
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 3 0", "1 2 4", "2 2 4", "3 2 4"));
  EXPECT_THAT(printed.err, HasSubstr("; restart 1 of 3, with 4 of 6 workers\n"));
}

TEST_F(RestartTest, ADroppedConnectionIsRestartedOnTheSameHosts) {
  const Printed printed = run_and_reap(with_restarts(remote_plan({}), 1, {"2@0:exit=255"}));
  EXPECT_EQ(printed.status, 0) << printed.err;
  ASSERT_THAT(sizes_of(printed), ElementsAre("0 3 0", "1 3 0"));
  EXPECT_THAT(attempts_of(printed)[1].cause, HasSubstr("lost the connection"));
}

TEST_F(RestartTest, AHostThatDoesNotReactIsLeftOutUnderMinWorkers) {
  LaunchPlan plan = with_restarts(remote_plan({}), 1,
                                  {"*@0:" + ready(), "*@0:await_file=" + folder_.path("1"),
                                   "0@0:lose", "1@0:lose", "2@0:deaf:sleep"});
  plan.restart.min_workers = 4;
  plan.grace_s = 2;
  const Printed printed = run_and_reap(plan);
  EXPECT_EQ(printed.status, 0) << printed.err;
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 3 0", "1 2 4"));
  const std::vector<std::string> log = split(read_file(folder_.path("log")), '\n');
  EXPECT_EQ(std::count(log.begin(), log.end(), "on node2"), 1);
}

class RegroupingLaunchTest : public RestartTest {
 protected:
  LaunchPlan regrouping(int num_processes, int max_restarts,
                        const std::vector<std::string>& words) {
    LaunchPlan plan = restarting(num_processes, max_restarts, words);
    plan.restart.survivors_regroup = true;
    plan.restart.frozen_s = 0.1;
    return plan;
  }
};

TEST_F(RegroupingLaunchTest, SurvivorsContinueAndThoseLeftOutAreKilledAtTheEnd) {
  start(regrouping(6, 1,
                   {"*:train=5", "0:" + await_go() + ":stop_text:done", "1:raise=9",
                    "2:" + stop_itself(), "3:lose", "4:deaf:sleep", "5:" + await_go() + ":done"}));
  await_line("process 1 (");
  await_line("process 2 (");
  folder_.write("go", "");
  const Printed printed = finish();
  EXPECT_EQ(printed.status, 0) << printed.err;
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 6 0"));
  EXPECT_THAT(printed.out, testing::EndsWith("told: \n"));
  EXPECT_THAT(printed.err, HasSubstr("after step 5; the other processes continue without it\n"));
  EXPECT_EQ(std::count(printed.err.begin(), printed.err.end(), '\n'), 2) << printed.err;
}

TEST_F(RegroupingLaunchTest, ProcessZeroAndLossesBeforeTrainingFallToRestarts) {
  const Printed printed = run(
      regrouping(2, 2, {"1@0:raise=9", "0@0:sleep", "*@1:train=5", "0@1:raise=9", "1@1:sleep"}));
  EXPECT_EQ(printed.status, 0) << printed.err;
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 2 0", "1 2 0", "2 2 0"));
}

TEST_F(RegroupingLaunchTest, AFailedRegroupingIsRestartedWithoutTheLostProcess) {
  LaunchPlan plan = regrouping(
      3, 1, {"*@0:train=5", "2@0:raise=9", "0@0:" + await_go() + ":lose", "1@0:await_stop:lose"});
  plan.restart.min_workers = 1;
  start(plan);
  await_line("continue without it");
  folder_.write("go", "");
  const Printed printed = finish();
  EXPECT_EQ(printed.status, 0) << printed.err;
  ASSERT_THAT(sizes_of(printed), ElementsAre("0 3 0", "1 2 4"));
  EXPECT_THAT(attempts_of(printed)[1].cause, testing::MatchesRegex("process 2 .* was killed .*"));
}

TEST_F(RegroupingLaunchTest, AnErrorOfAnyProcessStillEndsTheRun) {
  const Printed printed = run(regrouping(2, 1, {"*:train=5", "0:await_stop:lose", "1:fail=bad"}));
  EXPECT_EQ(printed.status, 2);
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 2 0"));
}

TEST_F(RegroupingLaunchTest, ARemoteProcessZeroThatAllOthersGaveUpOnIsRestarted) {
  LaunchPlan plan = with_restarts(remote_plan({}), 1,
                                  {"*@0:train=5", "0@0:" + stop_itself(), "1@0:lose", "2@0:lose"});
  plan.restart.survivors_regroup = true;
  plan.restart.frozen_s = 0.1;
  const Printed printed = run_and_reap(plan);
  EXPECT_EQ(printed.status, 0) << printed.err;
  EXPECT_THAT(sizes_of(printed), ElementsAre("0 3 0", "1 3 0"));
}

}  // namespace
}  // namespace millrace
