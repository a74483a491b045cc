#include "millrace/comm/launch/plan_launch.h"

#include <gmock/gmock.h>

#include <map>

#include "millrace/base/error.h"
#include "millrace/core/report/output.h"
#include "tests/support/files_and_output.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;
using Variables = std::map<std::string, std::string>;

std::optional<LaunchPlan> planned(const LaunchOptions& args, int num_workers,
                                  const Variables& variables = {},
                                  const RestartPolicy& restart = {}) {
  return plan_launch(
      args, num_workers,
      [&](const char* name) -> const char* {
        const auto found = variables.find(name);
        return found == variables.end() ? nullptr : found->second.c_str();
      },
      restart);
}

std::string refusal(const LaunchOptions& args, int num_workers, const Variables& variables = {}) {
  try {
    planned(args, num_workers, variables);
  } catch (const Error& error) {
    EXPECT_EQ(exit_status_of(error), 2);
    return error.what();
  }
  return "accepted";
}

const Variables kTorchrun = {
    {"RANK", "0"}, {"WORLD_SIZE", "2"}, {"MASTER_ADDR", "h"}, {"MASTER_PORT", "4000"}};

TEST(PlanLaunchTest, OneProcessTrainsItself) {
  EXPECT_FALSE(planned({}, 4).has_value());
  LaunchOptions args;
  args.processes = 1;
  args.backend = "gloo";
  EXPECT_FALSE(planned(args, 4).has_value());
}

TEST(PlanLaunchTest, SeveralProcessesAreStartedWithTheStandardEngine) {
  LaunchOptions args;
  args.processes = 3;
  const LaunchPlan plan = planned(args, 4).value();
  EXPECT_EQ(plan.num_processes, 3);
  EXPECT_EQ(plan.engine, "gloo");
  EXPECT_TRUE(plan.hosts.empty());
  args.backend = "nccl";
  EXPECT_EQ(planned(args, 4)->engine, "nccl");
}

TEST(PlanLaunchTest, WithinAWorldNothingIsStarted) {
  LaunchOptions args;
  args.processes = 2;
  EXPECT_FALSE(planned(args, 2, kTorchrun).has_value());
  args.processes.reset();
  EXPECT_FALSE(planned(args, 2, kTorchrun).has_value());
  EXPECT_THAT(refusal(args, 1, kTorchrun), HasSubstr("found 1 worker and 2 processes; add -n 2"));
  args.hosts = "hosts.txt";
  EXPECT_THAT(refusal(args, 2, kTorchrun), HasSubstr("--hosts starts processes"));
  Variables mpirun = {{"OMPI_COMM_WORLD_RANK", "0"}, {"OMPI_COMM_WORLD_SIZE", "2"}};
  EXPECT_THAT(refusal(args, 2, mpirun), HasSubstr("of 2 that mpirun started"));
  mpirun["MILLRACE_JOB"] = "abc";  // our launcher's mpirun, with the command line of the launcher
  EXPECT_FALSE(planned(args, 2, mpirun).has_value());
}

TEST(PlanLaunchTest, HostsGiveTheNumberOfProcessesAndThePort) {
  const TemporaryFolder folder;
  LaunchOptions args;
  args.hosts = folder.write("hosts", "a slots=2\nb\n");
  const LaunchPlan plan = planned(args, 3).value();
  EXPECT_EQ(plan.num_processes, 3);
  ASSERT_EQ(plan.hosts.size(), 2U);
  EXPECT_EQ(plan.hosts[0].name, "a");
  EXPECT_EQ(plan.remote_shell, "ssh");
  EXPECT_EQ(plan.store_port, 0);
  const LaunchPlan other =
      planned(args, 3, {{"MASTER_PORT", "4000"}, {"MILLRACE_SSH", "/bin/fake"}}).value();
  EXPECT_EQ(other.store_port, 4000);
  EXPECT_EQ(other.remote_shell, "/bin/fake");
  args.processes = 2;
  EXPECT_EQ(planned(args, 3)->num_processes, 2);
  args.processes = 4;
  EXPECT_THAT(refusal(args, 4), HasSubstr("hosts with 4 slots"));
  args.processes.reset();
  EXPECT_THAT(refusal(args, 3, {{"MASTER_PORT", "x"}}), HasSubstr("MASTER_PORT: "));
  args.hosts = folder.path("missing");
  EXPECT_THAT(refusal(args, 3), HasSubstr("missing"));
  args.hosts = folder.write("users", "a slots=2\nme@b\n");
  EXPECT_EQ(planned(args, 3)->num_processes, 3);
  args.backend = "mpi";
  EXPECT_THAT(refusal(args, 3), testing::AllOf(HasSubstr("users"), HasSubstr("`me@b`"),
                                               HasSubstr("Host b, User me")));
  args.backend.clear();
  args.hosts = folder.write("one", "localhost");  // one process, but there
  EXPECT_EQ(planned(args, 1)->num_processes, 1);
}

TEST(PlanLaunchTest, WithRestartsOneProcessIsSupervisedUnlessAnotherLauncherIs) {
  const LaunchPlan plan = planned({}, 4, {}, {.max_restarts = 2}).value();
  EXPECT_EQ(plan.num_processes, 1);
  EXPECT_EQ(plan.num_workers, 4);
  EXPECT_EQ(plan.restart.max_restarts, 2);
  EXPECT_FALSE(planned({}, 4, kTorchrun, {.max_restarts = 2}).has_value());
}

TEST(PlanLaunchTest, AProcessOfASmallerRestartAcceptsTheOriginalOptions) {
  const Variables started = {
      {"MILLRACE_JOB", "abc"}, {"MILLRACE_PROCESS", "0"}, {"MILLRACE_PROCESSES", "1"}};
  EXPECT_FALSE(planned({.processes = 2}, 2, started, {.max_restarts = 2}).has_value());
}

TEST(PlanLaunchTest, TooFewWorkersInAShellOfSrunNameItsVariables) {
  const Variables shell = {{"SLURM_PROCID", "0"},
                           {"SLURM_NTASKS", "2"},
                           {"SLURM_JOB_ID", "7"},
                           {"SLURM_JOB_NODELIST", "node1"}};
  EXPECT_THAT(refusal({}, 1, shell), HasSubstr("`env -u SLURM_PROCID -u SLURM_NTASKS`"));
}

TEST(PlanLaunchTest, VariablesForHostsAreGivenOrTakenFromHere) {
  const TemporaryFolder folder;
  LaunchOptions args{.hosts = folder.write("hosts", "a\n"), .env = {"A=1=2", "B", "C="}};
  EXPECT_THAT(planned(args, 1, {{"B", "x y"}})->variables,
              testing::ElementsAre("A=1=2", "B=x y", "C="));
  EXPECT_THAT(refusal(args, 1), HasSubstr("B is not set here"));
  for (const char* bad : {"", "=1", "-i", "A B=1", "1A=1"}) {
    args.env = {bad};
    EXPECT_THAT(refusal(args, 1), HasSubstr("expected NAME or NAME=VALUE")) << bad;
  }
  EXPECT_THAT(refusal({.processes = 2, .env = {"A=1"}}, 2), HasSubstr("--env needs --hosts"));
}

TEST(PlanLaunchTest, WhatCannotBeIsRefusedWithWhatToDo) {
  LaunchOptions args;
  args.backend = "gloo";
  EXPECT_THAT(refusal(args, 2), HasSubstr("add --processes N"));
  args.processes = 4;
  EXPECT_THAT(refusal(args, 1), HasSubstr("found 1 worker and 4 processes; add -n 4"));
  EXPECT_THAT(refusal(args, 3), HasSubstr("found 3 workers and 4 processes"));
  args.backend = "mpi";
  EXPECT_EQ(planned(args, 4)->engine, "mpi");
}

TEST(PlanLaunchTest, ARunRejectsWhatOnlyTheWorkersOfAScriptUse) {
  const TemporaryFolder folder;
  const std::string hosts = folder.write("hosts", "a\nb devices=cuda:0\n");
  EXPECT_THAT(refusal({.hosts = hosts}, 2), HasSubstr("only to `millrace run`"));
}

}  // namespace
}  // namespace millrace
