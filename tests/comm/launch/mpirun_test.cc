#include "millrace/comm/launch/mpirun.h"

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <signal.h>  // kill
#include <sys/wait.h>
#include <unistd.h>

#include "millrace/base/error.h"
#include "millrace/comm/launch/child.h"

namespace millrace {
namespace {

TEST(Mpirun, CommandNamesHostsSlotsAndVariables) {
  MpirunPlan plan;
  plan.num_processes = 3;
  plan.hosts = {{"node1", 2}, {"node2", 1}};
  plan.remote_shell = "rsh";
  plan.as_root = true;
  plan.variables = {"OMP_NUM_THREADS"};
  plan.program = "/bin/millrace";
  plan.arguments = {"train", "run.toml"};
  EXPECT_THAT(
      mpirun_command(plan),
      testing::ElementsAre("mpirun", "--oversubscribe", "--bind-to", "none", "--allow-run-as-root",
                           "--host", "node1:2,node2:1", "--mca", "plm_rsh_agent",
                           "rsh -o BatchMode=yes", "--mca", "rtc_hwloc_vmhole", "none", "-x",
                           "OMP_NUM_THREADS", "-n", "3", "/bin/millrace", "train", "run.toml"));
}

// mpirun's status tells how, the board who.
TEST(Mpirun, TheProcessThatWasGoneFirstHasItsStatus) {
  JobBoard board = JobBoard::create(3);
  for (int process = 0; process < 3; ++process) {
    board.set_pid(process, 100 + process);
    board.set_phase(process, JobPhase::kTraining);
  }
  ProcessEnd mpirun;
  mpirun.how = ProcessEnd::How::kStatus;
  mpirun.value = 137;
  const std::vector<int> pids = {100, 101, 102};
  const std::vector<ProcessEnd> ends = ends_under_mpirun(mpirun, board, pids, 2);
  ASSERT_EQ(ends.size(), 3U);
  EXPECT_FALSE(ended_badly(ends[0]));
  EXPECT_FALSE(ended_badly(ends[1]));
  EXPECT_EQ(ends[2].how, ProcessEnd::How::kSignal);
  EXPECT_EQ(ends[2].value, 9);
  EXPECT_EQ(ends[2].pid, 102);
  mpirun.ended_by_us = true;  // it rests for two seconds before it ends
  EXPECT_TRUE(ended_badly(ends_under_mpirun(mpirun, board, pids, 2)[2]));
  EXPECT_TRUE(ended_badly(ends_under_mpirun(mpirun, board, pids, -1)[0]));
}

TEST(Mpirun, AnEndOfNobodyKnownIsMpiruns) {
  ProcessEnd mpirun;
  mpirun.pid = 4711;
  mpirun.how = ProcessEnd::How::kStatus;
  for (const auto& [status, code] :
       {std::pair(1, ErrorCode::kInternal), std::pair(2, ErrorCode::kInvalidArgument),
        std::pair(137, ErrorCode::kPeerLost)}) {
    mpirun.value = status;
    const Error error = unknown_end_under_mpirun(mpirun);
    EXPECT_EQ(error.code(), code);
    EXPECT_THAT(error.what(),
                testing::HasSubstr(fmt::format("mpirun (pid 4711) ended with status {};", status)));
  }
}

// This process in the place of mpirun, with two processes of a world and one of another program.
TEST(Mpirun, ProcessesAreKnownBeforeTheySayAnything) {
  std::map<int, int> expected;
  std::vector<pid_t> all;
  for (const char* variable : {"OMPI_COMM_WORLD_RANK=3", "OMPI_COMM_WORLD_RANK=0", "OTHER=1"}) {
    ChildRequest request;
    request.program = "/bin/sleep";
    request.argv = {"sleep", "100"};
    request.environment = {"A=b", variable};
    all.push_back(start_child(request));
  }
  expected = {{3, all[0]}, {0, all[1]}};
  EXPECT_EQ(pids_under_mpirun(::getpid()), expected);
  for (const pid_t pid : all) {
    ::kill(pid, SIGKILL);
    ::waitpid(pid, nullptr, 0);
  }
  EXPECT_TRUE(pids_under_mpirun(::getpid()).empty());
  EXPECT_TRUE(pids_under_mpirun(all[0]).empty()) << "mpirun has ended";
}

TEST(Mpirun, AProcessOpensTheBoardByItsPath) {
  JobBoard board = JobBoard::create(2);
  const std::string path = fmt::format("/proc/{}/fd/{}", ::getpid(), board.fd());
  const std::optional<JobBoard> opened =
      open_board(WorldPlace(), [&](const char*) { return path.c_str(); });
  ASSERT_TRUE(opened.has_value());
  board.set_step(1, 7);
  EXPECT_EQ(opened->step(1), 7);
}

TEST(Mpirun, NoBoardWhereNoneIsNamed) {
  EXPECT_FALSE(open_board(WorldPlace(), [](const char*) { return nullptr; }).has_value());
}

TEST(Mpirun, APathWithoutABoardIsRefused) {
  for (const char* path : {"/proc/self/fd/999", "/dev/null"}) {
    EXPECT_THAT(
        [&] { open_board(WorldPlace(), [&](const char*) { return path; }); },
        testing::Throws<Error>(testing::Property(&Error::code, ErrorCode::kInvalidArgument)));
  }
}

}  // namespace
}  // namespace millrace
