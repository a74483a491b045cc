#include <gmock/gmock.h>

#include <algorithm>
#include <csignal>
#include <fstream>
#include <random>
#include <thread>

#include "millrace/base/text.h"
#include "tests/comm/launch/launch_testing.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;
using ::testing::ContainsRegex;
using ::testing::HasSubstr;

TEST_F(LaunchTest, AllEndWellAndEachKnowsItsPlace) {
  const Printed printed = run(plan_of(3, {"*:place"}));
  EXPECT_EQ(printed.status, 0);
  EXPECT_EQ(printed.out, "0 of 3 local 0 store 127.0.0.1:0 engine gloo job 16\n");
  EXPECT_THAT(printed.err, HasSubstr("process 1: 1 of 3 local 1 store 127.0.0.1:0 engine gloo"));
  EXPECT_THAT(printed.err, HasSubstr("process 2: 2 of 3 local 2 store"));
  EXPECT_EQ(std::count(printed.err.begin(), printed.err.end(), '\n'), 2);
}

TEST_F(LaunchTest, OutputOfProcess0IsOursAndThatOfOthersHasTheirName) {
  const Printed printed =
      run(plan_of(2, {"*:err=one:out=two\nthree\n:out=no end", "0:err=zero", "1:exit=0"}));
  EXPECT_EQ(printed.status, 0);
  EXPECT_EQ(printed.out, "two\nthree\nno end");
  std::vector<std::string> lines = split(printed.err, '\n');
  std::sort(lines.begin(), lines.end());
  EXPECT_THAT(lines, ::testing::ElementsAre("", "one", "process 1: no end", "process 1: one",
                                            "process 1: three", "process 1: two", "zero"));
}

TEST_F(LaunchTest, LongOutputComesWhole) {
  const std::string line(1000, 'x');
  std::string words = "1";
  for (int i = 0; i < 60; ++i) {
    words += ":err=" + line;
  }
  const Printed printed = run(plan_of(2, {words}));
  EXPECT_EQ(printed.err.size(), 60 * (line.size() + std::string("process 1: \n").size()));
}

TEST_F(LaunchTest, ProcessesInheritTheBoardAndNothingElseInGroupsOfTheirOwn) {
  // Whoever started the tests may have left some open.
  std::string all = "fds ";
  for (int fd = 0; fd < 256; ++fd) {
    all += fd <= 2 || ::fcntl(fd, F_GETFD) == 0 ? std::to_string(fd) + " " : "";
  }
  const Printed printed = run(plan_of(2, {"*:fds"}));
  for (const std::string& text : {printed.out, printed.err.substr(printed.err.find("fds"))}) {
    std::string without_board = text.substr(0, text.find("board"));
    const std::size_t begin = text.find("board ") + 6;
    const std::string board = text.substr(begin, text.find(' ', begin) - begin);
    const std::size_t place = without_board.find(" " + board + " ");
    ASSERT_NE(place, std::string::npos) << text;
    without_board.erase(place, board.size() + 1);
    EXPECT_EQ(without_board, all) << text;
    EXPECT_THAT(text, HasSubstr("group 1"));
  }
}

TEST_F(LaunchTest, LeavesNoDescriptorAndNoSignalBlocked) {
  const auto open_now = [] {
    return std::distance(fs::directory_iterator("/proc/self/fd"), fs::directory_iterator());
  };
  sigset_t before;
  ::sigprocmask(SIG_BLOCK, nullptr, &before);
  const auto fds = open_now();
  printed_by([&] {
    EXPECT_EQ(launch(plan_of(3, {"*:exit=0"})), 0);
    EXPECT_THROW(launch(plan_of(3, {"1:exit=1"})), Error);
    LaunchPlan missing = plan_of(2, {});
    missing.program = folder_.path("nothing");
    EXPECT_THROW(launch(missing), Error);
    return 0;
  });
  EXPECT_EQ(open_now(), fds);
  sigset_t after;
  ::sigprocmask(SIG_BLOCK, nullptr, &after);
  for (int signal : {SIGINT, SIGTERM, SIGCHLD}) {
    EXPECT_EQ(sigismember(&before, signal), sigismember(&after, signal));
  }
  EXPECT_EQ(::waitpid(-1, nullptr, WNOHANG), -1);
}

TEST_F(LaunchTest, AProgramThatCannotBeStartedIsNamed) {
  LaunchPlan plan = plan_of(2, {});
  plan.program = folder_.path("nothing");
  const Printed printed = run(plan);
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.err, HasSubstr("cannot start " + plan.program + ": No such file"));
}

TEST_F(LaunchTest, AKillAtAnyMomentNamesProcessRanksStageAndStep) {
  const unsigned seed = 20261;
  std::mt19937 random(seed);
  for (int round = 0; round < 30; ++round) {
    SCOPED_TRACE(testing::Message() << "seed " << seed << " round " << round);
    start(plan_of(3, {"*:train=0:" + ready() + ":steps"}));
    await_all(3);
    const int victim = static_cast<int>(random() % 3);
    const int pid = pid_of(victim);
    std::this_thread::sleep_for(std::chrono::microseconds(random() % 20000));
    ASSERT_EQ(::kill(pid, SIGKILL), 0);
    const Printed printed = finish();
    EXPECT_EQ(printed.status, 1);
    EXPECT_EQ(printed.out, "");
    const std::string name = std::to_string(victim);
    EXPECT_THAT(printed.err,
                HasSubstr("millrace: process " + name + " (pid " + std::to_string(pid) +
                          ", ranks " + std::to_string(2 * victim) + " to " +
                          std::to_string(2 * victim + 1) + ", host "));
    EXPECT_THAT(printed.err, HasSubstr(", stage " + name + " of 3) was killed by signal 9 (KILL)"));
    EXPECT_THAT(printed.err, ContainsRegex("while training, after step [0-9]+;"));
    EXPECT_EQ(std::count(printed.err.begin(), printed.err.end(), '\n'), 1) << printed.err;
    for (int process = 0; process < 3; ++process) {
      EXPECT_TRUE(gone(pid_of(process)));
      fs::remove(folder_.path(std::to_string(process)));
    }
  }
}

// Between its start and the first thing that it tells, too.
TEST_F(LaunchTest, AKillWhileTheyStartIsSeenAsWell) {
  const unsigned seed = 20262;
  std::mt19937 random(seed);
  for (int round = 0; round < 15; ++round) {
    SCOPED_TRACE(testing::Message() << "seed " << seed << " round " << round);
    start(plan_of(3, {"*:steps"}));
    std::vector<int> children;
    while (children.empty()) {
      children = children_of(launcher_);
    }
    std::this_thread::sleep_for(std::chrono::microseconds(random() % 5000));
    const int victim = children[random() % children.size()];
    ASSERT_EQ(::kill(victim, SIGKILL), 0);
    const Printed printed = finish();
    EXPECT_EQ(printed.status, 1);
    EXPECT_THAT(printed.err, HasSubstr("(pid " + std::to_string(victim) + ", host "));
    EXPECT_THAT(printed.err, HasSubstr(") was killed by signal 9 (KILL)"));
  }
}

TEST_F(LaunchTest, TheOthersAreToldWhatHappened) {
  const Printed printed = run(plan_of(2, {"0:await_stop:stop_text:lose", "1:train=7:raise=3"}));
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.out, HasSubstr("told: process 1 (pid "));
  EXPECT_THAT(printed.out, HasSubstr("was killed by signal 3 (QUIT) while training, after step 7"));
  EXPECT_THAT(printed.err, HasSubstr("millrace: process 1 "));
}

TEST_F(LaunchTest, WhoDoesNotListenIsKilled) {
  LaunchPlan plan = plan_of(3, {"0:deaf:sleep", "1:sleep", "2:exit=5"});
  plan.grace_s = 0.05;
  plan.term_s = 0.05;
  const Printed printed = run(plan);
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.err, HasSubstr("process 2 "));
  EXPECT_THAT(printed.err, HasSubstr("ended with status 5 while starting"));
}

TEST_F(LaunchTest, AStoppedProcessIsTheCauseOfThoseWhoLostIt) {
  // Process 0 loses its peer once it is told, by a signal, that this is stopped.
  LaunchPlan plan = plan_of(2, {"*:train=3", "0:drain:" + ready() + ":await_stop_of_peer:lose",
                                "1:" + ready() + ":sleep"});
  plan.grace_s = 0.05;
  plan.term_s = 0.05;
  start(plan);
  const int pid = pid_of(1);
  ASSERT_EQ(::kill(pid, SIGSTOP), 0);
  ASSERT_EQ(::kill(pid_of(0), SIGTERM), 0);
  const Printed printed = finish();
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.err, HasSubstr("process 1 (pid " + std::to_string(pid) + ", ranks 2 to 3"));
  EXPECT_THAT(printed.err, HasSubstr("is stopped by a signal while training, after step 3"));
  EXPECT_TRUE(gone(pid));
}

TEST_F(LaunchTest, AFailureIsToldOnceWithItsStatusAndCoordinates) {
  const std::vector<std::string> words = {"*:train=9", "0:await_stop:lose", "1:fail=bad labels",
                                          "2:await_peer_failure=1:lose"};
  const Printed printed = run(plan_of(3, words));
  EXPECT_EQ(printed.status, 2);
  EXPECT_THAT(printed.err, HasSubstr("failed while training, after step 9: bad labels (rank 2)\n"));
  EXPECT_EQ(std::count(printed.err.begin(), printed.err.end(), '\n'), 1) << printed.err;

  const Printed as_json = run(plan_of(3, words), true);
  EXPECT_EQ(as_json.status, 2);
  EXPECT_EQ(as_json.err, "");
  const Document answer = parse_json(as_json.out, "stdout");
  Reader error = Reader(answer).object("error");
  EXPECT_EQ(error.text("code"), "invalid-argument");
  EXPECT_EQ(error.integer("rank"), 2);
  EXPECT_THAT(error.text("message"), HasSubstr("bad labels"));
}

TEST_F(LaunchTest, WhoTellsOfAFailureAndLingersIsEndedAsWell) {
  LaunchPlan plan = plan_of(2, {"0:await_stop:lose", "1:tell=stuck:sleep"});
  plan.grace_s = 0.05;
  const Printed printed = run(plan);
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.err, HasSubstr("process 1 "));
  EXPECT_THAT(printed.err, HasSubstr("failed while starting: stuck"));
}

TEST_F(LaunchTest, ASignalIsPassedOnAndAllDrain) {
  for (int signal : {SIGTERM, SIGINT}) {
    start(plan_of(3, {"*:drain:" + ready() + ":await_signal"}));
    await_all(3);
    ::kill(launcher_, signal);
    const Printed printed = finish();
    EXPECT_EQ(printed.status, 128 + signal);
    EXPECT_EQ(printed.err, "");
    for (int process = 0; process < 3; ++process) {
      fs::remove(folder_.path(std::to_string(process)));
    }
  }
}

TEST_F(LaunchTest, UserSignalAndHangupDrainLikeTermAndNeverForceAnExit) {
  for (const int signal : {SIGUSR1, SIGHUP}) {
    const std::string saved = folder_.path("saved" + std::to_string(signal));
    const TemporaryFolder draining;
    start(plan_of(2, {"*:drain:" + ready() + ":await_stop_of_peer:ready=" + draining.path() +
                      ":await_file=" + saved + ":out=saved\n:await_signal"}));
    await_all(2);
    ::kill(launcher_, signal);
    while (!fs::exists(draining.path("0"))) {
      nap();
    }
    for (const int later : {SIGHUP, SIGUSR1, SIGTERM}) {
      ::kill(launcher_, later);
    }
    write_file_atomically(saved, "");
    const Printed printed = finish();
    EXPECT_EQ(printed.status, 143);
    EXPECT_EQ(printed.out, "saved\n");
    fs::remove(folder_.path("0"));
    fs::remove(folder_.path("1"));
  }
}

TEST_F(LaunchTest, AnIgnoredHangupStaysIgnoredInAllProcesses) {
  on_hangup_ = SIG_IGN;
  start(plan_of(2, {"*:" + ready() + ":await_file=" + folder_.path("go")}));
  for (const int pid : {pid_of(0), pid_of(1), launcher_}) {
    ::kill(pid, SIGHUP);
  }
  folder_.write("go", "");
  EXPECT_EQ(finish().status, 0);
}

TEST_F(LaunchTest, AnInterruptBeforeTheyListenEndsThemWithoutAParagraph) {
  start(plan_of(2, {"0:drain:" + ready() + ":await_signal", "1:" + ready() + ":sleep"}));
  await_all(2);
  ::kill(launcher_, SIGTERM);
  const Printed printed = finish();
  EXPECT_EQ(printed.status, 143);
  EXPECT_EQ(printed.err, "");
}

TEST_F(LaunchTest, ASecondSignalKillsAtOnce) {
  start(plan_of(3, {"*:deaf:" + ready() + ":sleep"}));
  await_all(3);
  ::kill(launcher_, SIGINT);
  ::kill(launcher_, SIGTERM);
  const Printed printed = finish();
  EXPECT_GE(printed.status, 130);
  EXPECT_EQ(printed.err, "");
}

TEST_F(LaunchTest, AKilledLauncherTakesAllWithIt) {
  start(plan_of(3, {"*:deaf:" + ready() + ":sleep"}));
  await_all(3);
  ::kill(launcher_, SIGKILL);
  EXPECT_EQ(result().status, -SIGKILL);
  for (int process = 0; process < 3; ++process) {
    int status = 0;
    EXPECT_EQ(::waitpid(pid_of(process), &status, 0), pid_of(process));
    EXPECT_TRUE(WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL);
  }
}

TEST_F(LaunchTest, WhatAProcessStartedGoesWithIt) {
  start(plan_of(2, {"1:fork=" + folder_.path() + ":" + ready() + ":exit=0"}));
  const int grandchild = pid_of("grandchild");
  int status = 0;
  EXPECT_EQ(::waitpid(launcher_, &status, 0), launcher_);
  EXPECT_EQ(status, 0);
  EXPECT_EQ(::waitpid(grandchild, &status, 0), grandchild);
  EXPECT_TRUE(WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL);
}

TEST_F(LaunchOverSshTest, ProcessesRunOnTheirHostsAndKnowTheStore) {
  const Printed printed = run_and_reap(remote_plan({"*:place", "*:out=it's $HOME\n"}));
  EXPECT_EQ(printed.status, 0) << printed.err;
  EXPECT_EQ(printed.out, "0 of 3 local 0 store node1:23456 engine gloo job 16\nit's $HOME\n");
  EXPECT_THAT(printed.err, HasSubstr("process 1: 1 of 3 local 1 store node1:23456"));
  EXPECT_THAT(printed.err, HasSubstr("process 2: 2 of 3 local 0 store node1:23456"));
  std::vector<std::string> log = split(read_file(folder_.path("log")), '\n');
  std::sort(log.begin(), log.end());
  EXPECT_THAT(log, ::testing::ElementsAre("", "on me@node1", "on me@node1", "on node2"));
}

TEST_F(LaunchOverSshTest, BackendVariablesAndChosenOnesReachTheHosts) {
  const std::vector<const char*> names = {"GLOO_SOCKET_IFNAME", "NCCL_DEBUG", "NOT_CHOSEN"};
  for (const char* name : names) {
    ::setenv(name, "here", 1);
  }
  LaunchPlan plan = remote_plan(
      {"0:variable=GLOO_SOCKET_IFNAME:variable=NCCL_DEBUG:variable=NOT_CHOSEN:variable=CHOSEN"});
  plan.variables = {"NCCL_DEBUG=INFO", "CHOSEN=it's $HOME; `x`", "MILLRACE_PROCESS=7"};
  const Printed printed = run_and_reap(plan);
  for (const char* name : names) {
    ::unsetenv(name);
  }
  EXPECT_EQ(printed.out,
            "GLOO_SOCKET_IFNAME=here\nNCCL_DEBUG=INFO\nNOT_CHOSEN=unset\nCHOSEN=it's $HOME; `x`\n");
}

TEST_F(LaunchOverSshTest, ARandomPortIsBelowTheEphemeralOnesAndReplacedIfTaken) {
  LaunchPlan plan = remote_plan({"0:place:port_taken=" + folder_.path("tried")});
  plan.store_port = 0;
  const Printed printed = run_and_reap(plan);
  EXPECT_EQ(printed.status, 0) << printed.err;
  const std::vector<std::string> lines = split(trim(printed.out), '\n');
  ASSERT_EQ(lines.size(), 2U);
  for (const std::string& line : lines) {
    const int port = std::stoi(line.substr(line.find(':') + 1));
    EXPECT_GE(port, 20000);
    EXPECT_LT(port, 32768);
  }

  fs::remove(folder_.path("tried"));
  plan.store_port = 23456;  // the user's
  EXPECT_EQ(run_and_reap(plan).status, 2);
}

TEST_F(LaunchOverSshTest, AFailureEndsAll) {
  start(remote_plan({"*:" + ready(), "0:sleep", "1:deaf:sleep", "2:raise=9"}));
  const Printed printed = finish_and_reap();
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.err, HasSubstr("process 2 (host node2) was killed by signal 9 (KILL)"));
  for (int process = 0; process < 3; ++process) {
    EXPECT_TRUE(gone(pid_of(process)));
  }
}

TEST_F(LaunchOverSshTest, AHostThatCannotBeReachedIsNamed) {
  LaunchPlan plan = remote_plan({"*:sleep"});
  plan.hosts[1].name = "unreachable";
  const Printed printed = run_and_reap(plan);
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.err, HasSubstr("process 2 (host unreachable) ended with status 255"));
  EXPECT_THAT(printed.err, HasSubstr("could not connect"));
}

TEST_F(LaunchOverSshTest, AShellThatReturnsZeroIsNotTakenForSuccess) {
  const std::vector<std::pair<std::string, std::string>> cases = {
      {"exit 0", "returned 0 without starting the program"},
      {"echo millrace-remote started >&2", "returned 0 before the program had ended"},
      {"sh -c \"$4\"; exit 0", "ended with status 1"}};
  for (const auto& [script, message] : cases) {
    LaunchPlan plan = remote_plan({});
    plan.program = "/bin/false";
    std::ofstream(plan.remote_shell) << "#!/bin/sh\n" << script << "\n";
    const Printed printed = run_and_reap(plan);
    EXPECT_EQ(printed.status, 1) << script;
    EXPECT_THAT(printed.err, HasSubstr(message));
  }
}

TEST_F(LaunchOverSshTest, AShellMayDiscardOrMergeAnOutput) {
  for (const std::string redirection : {"2>/dev/null", "2>&1", ">/dev/null"}) {
    for (const int processes : {1, 3}) {
      LaunchPlan plan = remote_plan({});
      plan.num_processes = processes;
      plan.program = "/bin/sh";
      plan.argv = {"sh", "-c", "printf '%0100000d\\nend' 0"};
      std::ofstream(plan.remote_shell) << "#!/bin/sh\nsh -c \"$4\" " << redirection << "\n";
      const Printed printed = run_and_reap(plan);
      EXPECT_EQ(printed.status, 0) << redirection;
      EXPECT_TRUE(printed.out == (redirection[0] == '>' ? "" : std::string(100000, '0') + "\nend"))
          << redirection;
      EXPECT_EQ(printed.err.find("millrace-remote"), std::string::npos);
    }
  }
}

TEST_F(LaunchOverSshTest, AShellThatNeverStartsTheProgramTimesOut) {
  LaunchPlan plan = remote_plan({});
  plan.login_s = 0.1;
  std::ofstream(plan.remote_shell) << "#!/bin/sh\nexec cat > /dev/null\n";
  const Printed printed = run_and_reap(plan);
  EXPECT_EQ(printed.status, 1);
  EXPECT_THAT(printed.err, HasSubstr("did not start the program within 0.1 s"));
}

TEST_F(LaunchOverSshTest, EveryProcessGetsTheSecretButNoCommandLineHasIt) {
  for (const bool remote : {true, false}) {
    LaunchPlan plan = remote ? remote_plan({}) : plan_of(3, {});
    plan.program = "/bin/sh";
    plan.argv = {"sh", "-c", "echo \"is $MILLRACE_SECRET\""};
    if (remote) {
      std::ofstream(plan.remote_shell) << "#!/bin/sh\necho \"$4\" >&2\nexec sh -c \"$4\"\n";
    }
    const Printed printed = run_and_reap(plan);
    ASSERT_THAT(printed.out, ::testing::MatchesRegex("is [0-9a-f]{64}\n"));
    std::string rest = printed.err;
    for (const char* prefix : {"process 1: ", "process 2: "}) {
      const std::string line = prefix + printed.out;
      ASSERT_THAT(rest, HasSubstr(line));
      rest.erase(rest.find(line), line.size());
    }
    EXPECT_EQ(rest.find(printed.out.substr(3, 64)), std::string::npos);
  }
}

TEST_F(LaunchOverSshTest, SignalsArePassedOn) {
  for (int signal : {SIGTERM, SIGINT}) {
    start(remote_plan({"*:drain:" + ready() + ":await_signal"}));
    await_all(3);
    ::kill(launcher_, signal);
    const Printed printed = finish_and_reap();
    EXPECT_EQ(printed.status, 128 + signal);
    for (int process = 0; process < 3; ++process) {
      fs::remove(folder_.path(std::to_string(process)));
    }
  }
}

TEST_F(LaunchOverSshTest, ProgramsEndWithTheConnection) {
  start(remote_plan({"*:deaf:" + ready() + ":sleep"}));
  await_all(3);
  ::kill(launcher_, SIGKILL);
  EXPECT_EQ(finish_and_reap().status, -SIGKILL);
  for (int process = 0; process < 3; ++process) {
    EXPECT_TRUE(gone(pid_of(process)));
  }
}

}  // namespace
}  // namespace millrace
