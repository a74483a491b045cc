// Fixtures that run the launcher in a process of its own, on the processes of helper_process.cc.
#pragma once

#include <fcntl.h>
#include <gtest/gtest.h>
#include <signal.h>  // kill
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <string>
#include <thread>
#include <vector>

#include "millrace/base/shell.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/core/report/output.h"
#include "tests/support/files_and_output.h"

namespace millrace {

inline void nap() { std::this_thread::sleep_for(std::chrono::milliseconds(1)); }

class LaunchTest : public ::testing::Test {
 protected:
  // So that what a killed launcher leaves is ours to reap and to look at.
  static void SetUpTestSuite() {
    ::prctl(PR_SET_CHILD_SUBREAPER, 1);
    ::setenv("MILLRACE_TEST_HELPER", "1", 1);
  }
  static void TearDownTestSuite() { ::unsetenv("MILLRACE_TEST_HELPER"); }

  LaunchPlan plan_of(int num_processes, const std::vector<std::string>& words) const {
    LaunchPlan plan;
    plan.program = std::filesystem::read_symlink("/proc/self/exe");
    plan.argv = {"helper"};
    plan.argv.insert(plan.argv.end(), words.begin(), words.end());
    plan.num_processes = num_processes;
    return plan;
  }

  // The launcher in a process of its own, printing into files.
  void start(const LaunchPlan& plan, bool json = false) {
    launcher_ = ::fork();
    ASSERT_GE(launcher_, 0);
    if (launcher_ == 0) {
      for (const auto& [name, fd] : {std::pair("out", 1), std::pair("err", 2)}) {
        const int file =
            ::open(folder_.path(name).c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
        ::dup2(file, fd);
      }
      std::signal(SIGHUP, on_hangup_);
      ::_exit(guarded(json, [&] { return launch(plan); }));
    }
  }
  Printed finish() {
    Printed printed = result();
    EXPECT_EQ(::waitpid(-1, nullptr, WNOHANG), -1) << "a process stayed behind";
    EXPECT_EQ(errno, ECHILD);
    return printed;
  }
  // The same where processes may become ours, since they outlive the launcher by a moment.
  Printed finish_and_reap() {
    Printed printed = result();
    while (::waitpid(-1, nullptr, 0) > 0) {
    }
    return printed;
  }
  Printed run(const LaunchPlan& plan, bool json = false) {
    start(plan, json);
    return finish();
  }

  std::string ready() const { return "ready=" + folder_.path(); }
  int pid_of(const std::string& process) const {
    while (!std::filesystem::exists(folder_.path(process))) {
      nap();
    }
    return std::stoi(read_file(folder_.path(process)));
  }
  int pid_of(int process) const { return pid_of(std::to_string(process)); }
  void await_all(int num_processes) const {
    for (int process = 0; process < num_processes; ++process) {
      pid_of(process);
    }
  }
  void await_line(const std::string& text) const {
    while (!std::filesystem::exists(folder_.path("err")) ||
           read_file(folder_.path("err")).find(text) == std::string::npos) {
      nap();
    }
  }
  Printed result() {
    int status = 0;
    EXPECT_EQ(::waitpid(launcher_, &status, 0), launcher_);
    Printed printed;
    printed.status = WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status);
    printed.out = read_file(folder_.path("out"));
    printed.err = read_file(folder_.path("err"));
    return printed;
  }
  static std::vector<int> children_of(int parent) {
    std::vector<int> children;
    for (const auto& entry : std::filesystem::directory_iterator("/proc")) {
      const std::string name = entry.path().filename();
      std::ifstream file(entry.path() / "stat");
      std::string stat;
      std::getline(file, stat);
      const std::size_t end = stat.rfind(") ");
      if (end != std::string::npos && name.find_first_not_of("0123456789") == std::string::npos &&
          std::stoi(stat.substr(end + 4)) == parent) {
        children.push_back(std::stoi(name));
      }
    }
    return children;
  }
  // Ended and reaped by whom it belongs to.
  static bool gone(int pid) { return ::kill(pid, 0) != 0 && errno == ESRCH; }

  TemporaryFolder folder_;
  pid_t launcher_ = 0;
  sighandler_t on_hangup_ = SIG_DFL;  // in the launcher
};

// A stand-in for ssh that runs the command here, in a session of its own as sshd would.
class LaunchOverSshTest : public LaunchTest {
 protected:
  LaunchPlan remote_plan(const std::vector<std::string>& words) {
    const std::string shell =
        folder_.write("ssh",
                      "#!/bin/sh\n"
                      "[ \"$1 $2\" = '-o BatchMode=yes' ] || exit 98\n"
                      "[ \"$3\" != unreachable ] || exit 255\n"
                      "unset MILLRACE_PROCESS GLOO_SOCKET_IFNAME NCCL_DEBUG NOT_CHOSEN\n"
                      "echo \"on $3\" >> " +
                          shell_quoted(folder_.path("log")) +
                          "\n"
                          "exec setsid -w sh -c \"$4\"\n");
    std::filesystem::permissions(shell, std::filesystem::perms::owner_all);
    LaunchPlan plan = plan_of(3, words);
    plan.hosts = {{"me@node1", 2}, {"node2", 1}};
    plan.remote_shell = shell;
    plan.store_port = 23456;
    plan.grace_s = 0.2;
    plan.term_s = 0.2;
    return plan;
  }
  Printed run_and_reap(const LaunchPlan& plan) {
    start(plan);
    return finish_and_reap();
  }
};

}  // namespace millrace
