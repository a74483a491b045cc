// The processes that the tests of this folder launch are this very program: with
// MILLRACE_TEST_HELPER set it does what its arguments say, before any test runs. An argument is
// "PROCESS:WORD:WORD..." or "*:..." for all of them; "PROCESS@N:..." holds after N restarts only.
#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <csignal>
#include <cstdlib>

#include "millrace/base/text.h"
#include "millrace/comm/launch/board_line.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/job_board.h"
#include "tests/comm/launch/launch_testing.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

volatile std::sig_atomic_t helper_signal = 0;

// What a helper can do; see the cases below.
class Helper {
 public:
  explicit Helper(const WorldPlace& place) : place_(place), process_(place.process) {
    if (place.board_fd >= 0) {
      board_ = JobBoard::attach(place.board_fd);
      board_->set_pid(process_, ::getpid());
    } else {
      board_ = JobBoard::create(place.num_processes);
    }
  }

  void run(const std::string& words) {
    for (const std::string& word : split(words, ':')) {
      const std::size_t equals = word.find('=');
      run(word.substr(0, equals), equals == std::string::npos ? "" : word.substr(equals + 1));
      print_row();
    }
  }

 private:
  void print_row() const {
    if (place_.board_fd < 0) {
      fmt::print(stderr, "{}\n", board_line(*board_, process_));
    }
  }

  void run(const std::string& word, const std::string& value) {
    const auto on_signal = [](int signal) { helper_signal = signal; };
    if (word == "train") {  // tells all that a process tells
      board_->set_ranks(process_, 2 * process_, 2 * process_ + 1);
      board_->set_stages(process_, "stage " + std::to_string(process_) + " of 3");
      board_->set_phase(process_, JobPhase::kTraining);
      board_->set_step(process_, std::stoi(value));
    } else if (word == "steps") {
      for (int64_t step = 1;; ++step) {
        board_->set_step(process_, step);
        nap();
        if (board_->stop_requested()) {
          fail(ErrorCode::kPeerLost, "lost my peer");
        }
      }
    } else if (word == "ready") {  // a file that holds the pid
      write_file_atomically(value + "/" + std::to_string(process_), std::to_string(::getpid()));
    } else if (word == "await_stop") {
      while (!board_->stop_requested()) {
        nap();
      }
    } else if (word == "lose") {
      fail(ErrorCode::kPeerLost, "lost my peer");
    } else if (word == "fail") {
      fail(ErrorCode::kInvalidArgument, value);
    } else if (word == "fail_with") {
      fail(static_cast<ErrorCode>(std::stoi(value)), "failed as told");
    } else if (word == "done") {
      board_->set_phase(process_, JobPhase::kDone);
    } else if (word == "await_file") {
      while (!fs::exists(value)) {
        nap();
      }
    } else if (word == "attempt") {
      const LaunchAttempt& attempt = place_.attempt;
      fmt::print("{}|{}|{}|{}|{}|{}\n", attempt.launch_id, place_.job_id, attempt.restarts,
                 place_.num_processes, attempt.workers, attempt.cause);
      std::fflush(stdout);
    } else if (word == "variable") {
      const char* found = std::getenv(value.c_str());
      fmt::print("{}={}\n", value, found == nullptr ? "unset" : found);
      std::fflush(stdout);
    } else if (word == "port_taken") {  // unless a file exists, which it then makes
      if (!fs::exists(value)) {
        write_file_atomically(value, "");
        board_->set_phase(process_, JobPhase::kJoining);
        fail(ErrorCode::kInvalidArgument, fmt::format("port {} is in use", place_.store_port));
      }
    } else if (word == "tell") {  // but linger
      board_->set_failure(process_, Error(ErrorCode::kInternal, value));
    } else if (word == "await_peer_failure") {
      while (!board_->failure(std::stoi(value))) {
        nap();
      }
    } else if (word == "out") {
      std::printf("%s", value.c_str());
      std::fflush(stdout);
    } else if (word == "err") {
      std::fprintf(stderr, "%s\n", value.c_str());
    } else if (word == "stop_text") {
      std::printf("told: %s\n", board_->stop_text().c_str());
      std::fflush(stdout);
    } else if (word == "place") {
      std::printf("%d of %d local %d store %s:%d engine %s job %zu\n", process_,
                  place_.num_processes, place_.local_process, place_.store_host.c_str(),
                  place_.store_port, place_.engine.c_str(), place_.job_id.size());
      std::fflush(stdout);
    } else if (word == "fds") {
      std::string names;
      for (int fd = 0; fd < 256; ++fd) {
        names += ::fcntl(fd, F_GETFD) >= 0 ? std::to_string(fd) + " " : "";
      }
      std::printf("fds %sboard %d group %d\n", names.c_str(), place_.board_fd,
                  ::getpgrp() == ::getpid() ? 1 : 0);
      std::fflush(stdout);
    } else if (word == "fork") {  // a process of its own that outlives it
      if (::fork() == 0) {
        write_file_atomically(value + "/grandchild", std::to_string(::getpid()));
        sleep_forever();
      }
      while (!fs::exists(value + "/grandchild")) {
        nap();
      }
    } else if (word == "drain") {
      std::signal(SIGINT, on_signal);
      std::signal(SIGTERM, on_signal);
    } else if (word == "await_signal") {
      while (helper_signal == 0) {
        nap();
      }
      ::_exit(128 + helper_signal);
    } else if (word == "await_stop_of_peer") {
      while (helper_signal == 0) {
        nap();
      }
    } else if (word == "deaf") {
      std::signal(SIGINT, SIG_IGN);
      std::signal(SIGTERM, SIG_IGN);
    } else if (word == "sleep") {
      sleep_forever();
    } else if (word == "raise") {
      std::signal(std::stoi(value), SIG_DFL);  // a sanitizer would handle SIGSEGV
      ::raise(std::stoi(value));
    } else if (word == "exit") {
      ::_exit(std::stoi(value));
    } else {
      ::_exit(99);
    }
  }

  [[noreturn]] static void sleep_forever() {
    for (;;) {
      ::pause();
    }
  }
  [[noreturn]] void fail(ErrorCode code, const std::string& message) {
    const Error error = Error(code, message).at_rank(2 * process_);
    board_->set_failure(process_, error);
    print_row();
    ::_exit(exit_status_of(error));
  }

  WorldPlace place_;
  int process_;
  std::optional<JobBoard> board_;
};

int run_as_helper(int argc, char** argv) {
  const WorldPlace place = find_world({}, std::getenv);
  Helper helper(place);
  const std::string process = std::to_string(place.process);
  const std::string now = fmt::format("@{}", place.attempt.restarts);
  for (int i = 1; i < argc; ++i) {
    const std::string word = argv[i];
    const std::string who = word.substr(0, word.find(':'));
    if (who == "*" || who == process || who == "*" + now || who == process + now) {
      helper.run(word.substr(who.size() + 1));
    }
  }
  return 0;
}

__attribute__((constructor)) void become_helper(int argc, char** argv) {
  if (std::getenv("MILLRACE_TEST_HELPER") != nullptr && std::getenv(kProcessVariable) != nullptr) {
    ::_exit(guarded(false, [&] { return run_as_helper(argc, argv); }));
  }
}

}  // namespace
}  // namespace millrace
