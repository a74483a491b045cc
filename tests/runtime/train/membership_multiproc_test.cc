// Membership in real processes that are killed, stopped and cut off: heartbeats, regrouping, and
// what a process listens on.
#include <ATen/ops/full.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <gmock/gmock.h>
#include <linux/filter.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <numeric>
#include <random>
#include <set>
#include <thread>

#include "millrace/base/host_name.h"
#include "millrace/base/text.h"
#include "millrace/comm/engines.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/membership.h"
#include "tests/comm/transport/threads.h"

namespace millrace {
namespace {

using testing::AllOf;
using testing::HasSubstr;

constexpr unsigned kProcessLifeS = 120;
constexpr double kNeverS = 1000;  // a process that waits for this timeout is ended first
constexpr double kShortS = 3;

// Forked processes, each of which answers with the text that it returns or throws.
class ForkedJob {
 public:
  using Body = std::function<std::string(const WorldPlace&)>;

  // `by_hand`: with a fixed port and without a launcher's board.
  ForkedJob(int num_processes, const Body& body, bool by_hand = false)
      : board_(JobBoard::create(num_processes)) {
    WorldPlace place;
    place.num_processes = num_processes;
    place.engine = "gloo";
    place.store_host = "127.0.0.1";
    place.store_port = by_hand ? TcpSocket::listen(place.store_host, 0).local_port() : 0;
    place.board_fd = by_hand ? -1 : board_.fd();
    for (; place.process < num_processes; ++place.process) {
      start(place, body);
    }
  }
  ~ForkedJob() {
    for (const Child& child : children_) {
      ::kill(child.pid, SIGKILL);
      ::waitpid(child.pid, nullptr, 0);
      ::close(child.pipe);
    }
  }

  const JobBoard& board() const { return board_; }
  void signal(int process, int number) const { ::kill(children_.at(process).pid, number); }

  void await_stop(int process) const {
    siginfo_t info{};
    ::waitid(P_PID, children_.at(process).pid, &info, WSTOPPED | WEXITED | WNOWAIT);
  }

  // Waits for the end of the process. Empty if it was killed.
  std::string answer(int process) const {
    std::string text;
    std::array<char, 1024> buffer{};
    for (ssize_t count = 0;
         (count = ::read(children_.at(process).pipe, buffer.data(), buffer.size())) > 0;) {
      text.append(buffer.data(), count);
    }
    return text;
  }

 private:
  struct Child {
    pid_t pid;
    int pipe;
  };

  void start(const WorldPlace& place, const Body& body) {
    std::array<int, 2> ends{};
    MILLRACE_CHECK(::pipe(ends.data()) == 0);
    const pid_t pid = ::fork();
    MILLRACE_CHECK(pid >= 0);
    if (pid == 0) {
      ::prctl(PR_SET_PDEATHSIG, SIGKILL);
      ::alarm(kProcessLifeS);
      std::string text;
      try {
        text = body(place);
      } catch (const Error& error) {
        text = fmt::format("{}: {}", to_string(error.code()), error.what());
      } catch (const std::exception& error) {
        text = error.what();
      }
      ::_exit(::write(ends[1], text.data(), text.size()) < 0 ? 1 : 0);
    }
    ::close(ends[1]);
    children_.push_back({pid, ends[0]});
  }

  JobBoard board_;
  std::vector<Child> children_;
};

void sleep_s(double seconds) {
  std::this_thread::sleep_for(std::chrono::duration<double>(seconds));
}

// Sums rank + 1 over all ranks, in a ring. All processes have finished it on return.
int sum_step(World& world) {
  std::vector<int> ranks(static_cast<std::size_t>(world.num_ranks()));
  std::iota(ranks.begin(), ranks.end(), 0);
  std::vector<int> sums(world.local_ranks().size());
  const auto errors = run_ranks(static_cast<int>(sums.size()), [&](int i) {
    const int rank = world.local_ranks().at(i);
    at::Tensor values = at::full({1000}, rank + 1.0F);
    world.communicator(rank)->group(ranks)->all_reduce_sum(values);
    sums.at(i) = values[999].item<int>();
  });
  for (const std::optional<Error>& error : errors) {
    if (error) {
      throw Error(*error);
    }
  }
  barrier(world, kPatienceS);
  return sums.front();
}

// Takes a step in each of `num_worlds` worlds. Between two of them `fault(number of the world)` is
// called, and a step fails. Returns each regrouping and the sum that followed it.
std::string train_through(Membership& membership, int num_worlds,
                          const std::function<void(int)>& fault) {
  std::vector<std::string> lines;
  for (int number = 0; number + 1 < num_worlds; ++number) {
    try {
      sum_step(*membership.world());
      fault(number);
      sum_step(*membership.world());
      return "nothing failed";
    } catch (const Error& error) {
      const Regrouping next = membership.regroup(error);
      lines.push_back(
          fmt::format("{} with {} workers: {}", next.survivors, next.workers, next.cause));
    }
  }
  lines.push_back(membership.world() == nullptr
                      ? "alone"
                      : fmt::format("sum {}", sum_step(*membership.world())));
  membership.leave();
  return join(lines, "\n");
}

std::string named(int process) { return fmt::format("process {} on {}", process, own_host_name()); }

std::vector<int> own_sockets() {
  std::vector<int> sockets;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    std::error_code closed;
    const int fd = std::stoi(entry.path().filename());
    if (fd > STDERR_FILENO && entry.is_socket(closed)) {
      sockets.push_back(fd);
    }
  }
  return sockets;
}

// The addresses at which this process listens.
std::string listening_addresses() {
  std::set<std::string> addresses;
  for (const int fd : own_sockets()) {
    int listens = 0;
    socklen_t size = sizeof(listens);
    if (::getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listens, &size) == 0 && listens != 0) {
      // The copy is never destroyed, which would shut the socket down.
      addresses.insert((new TcpSocket(fd))->local_address());
    }
  }
  return fmt::format("{}", fmt::join(addresses, " "));
}

// As if its host had lost power: the kernel drops every packet for this process, which stops.
void go_offline() {
  sock_filter drop = BPF_STMT(BPF_RET | BPF_K, 0);
  const sock_fprog program{1, &drop};
  for (const int fd : own_sockets()) {
    ::setsockopt(fd, SOL_SOCKET, SO_ATTACH_FILTER, &program, sizeof(program));
  }
  ::raise(SIGSTOP);
}

TEST(MembershipRegroup, SurvivorsOfTwoKillsAreRenumberedWithoutALauncher) {
  const ForkedJob job(
      4,
      [](const WorldPlace& place) {
        Membership membership(place);
        membership.join(6, kNeverS, "");  // 2, 2, 1 and 1 ranks
        return train_through(membership, 3, [&](int world) {
          if (place.process == (world == 0 ? 1 : 3)) {
            ::raise(SIGKILL);
          }
        });
      },
      true);
  const std::string expected =
      fmt::format("[0, 2, 3] with 4 workers: {} ended\n[0, 1] with 3 workers: {} ended\nsum 6",
                  named(1), named(3));
  EXPECT_EQ(job.answer(0), expected);
  EXPECT_EQ(job.answer(2), expected);
}

TEST(MembershipRegroup, Process0MayBeLeftAlone) {
  const ForkedJob job(3, [](const WorldPlace& place) {
    Membership membership(place);
    membership.join(3, kNeverS, "");
    return train_through(membership, 2, [&](int /*world*/) {
      if (place.process != 0) {
        ::raise(SIGKILL);
      }
    });
  });
  EXPECT_EQ(job.answer(0),
            fmt::format("[0] with 1 workers: {} ended, {} ended\nalone", named(1), named(2)));
}

TEST(MembershipRegroup, AllSurviveATransientFault) {
  const ForkedJob job(3, [](const WorldPlace& place) {
    Membership membership(place);
    membership.join(3, kNeverS, "");
    return train_through(membership, 2, [&](int /*world*/) {
      if (place.process == 2) {
        throw Error(ErrorCode::kTimeout, "a message was late");
      }
    });
  });
  for (const int process : {0, 1, 2}) {
    EXPECT_EQ(job.answer(process),
              "[0, 1, 2] with 3 workers: a transient fault: all processes answered\nsum 6");
  }
}

TEST(MembershipRegroup, TheFailureIsThrownIfProcess0IsGone) {
  const ForkedJob job(3, [](const WorldPlace& place) {
    Membership membership(place);
    membership.join(3, kNeverS, "");
    return train_through(membership, 2, [&](int /*world*/) {
      if (place.process == 0) {
        ::raise(SIGKILL);
      }
    });
  });
  for (const int process : {1, 2}) {
    EXPECT_THAT(job.answer(process),
                AllOf(HasSubstr("peer-lost"), HasSubstr("process 0 (rank 0)")));
  }
}

TEST(MembershipRegroup, AProcessThatEndsAfterItWasChosenIsLostToo) {
  const ForkedJob job(4, [](const WorldPlace& place) {
    if (place.process == 2) {
      const JobBoard board = JobBoard::attach(place.board_fd);
      const auto control =
          meet_processes(place, {.find_port = [&] { return board.port(); }}, kNeverS);
      JoinedOptions options;
      options.num_ranks = 4;
      options.timeout_s = kNeverS;
      const auto world = join_world(place, control, options);
      broadcast(*world, std::string(), kNeverS);
      EXPECT_THROW(
          {
            sum_step(*world);
            sum_step(*world);
          },
          Error);
      control->regroup();
      ::raise(SIGKILL);
    }
    Membership membership(place);
    membership.join(4, kNeverS, "");
    return train_through(membership, 2, [&](int /*world*/) {
      if (place.process == 1) {
        ::raise(SIGKILL);
      }
    });
  });
  for (const int process : {0, 3}) {
    EXPECT_EQ(job.answer(process),
              fmt::format("[0, 3] with 2 workers: {} ended, {} ended\nsum 3", named(1), named(2)));
  }
  EXPECT_EQ(job.board().phase(3), JobPhase::kDone);  // in the row that it started with
  EXPECT_EQ(job.board().ranks(3), std::pair(1, 1));
  EXPECT_EQ(job.board().phase(1), JobPhase::kJoining);
}

// The second kill often falls into the regrouping after the first. --gtest_repeat tries more
// moments.
TEST(MembershipRegroup, SurvivorsAgreeWhateverTheMomentOfAKill) {
  static std::mt19937 random(19);
  for (int round = 0; round < 5; ++round) {
    const ForkedJob job(5, [](const WorldPlace& place) {
      Membership membership(place);
      membership.join(5, kNeverS, "");
      membership.at(JobPhase::kTraining);
      std::string history;
      while (true) {
        try {
          if (sum_step(*membership.world()) == 6) {  // of three ranks
            membership.leave();
            return history + "done";
          }
        } catch (const Error& error) {
          const Regrouping next = membership.regroup(error);
          history += fmt::format("{} {}\n", next.survivors, next.cause);
        }
      }
    });
    for (int process = 0; process < 5; ++process) {
      for (unsigned i = 0; job.board().phase(process) != JobPhase::kTraining; ++i) {
        ASSERT_LT(i, 1000 * kProcessLifeS) << job.answer(process);
        sleep_s(0.001);
      }
    }
    for (const int victim : {3, 1}) {
      sleep_s(std::uniform_real_distribution<>(0, 0.15)(random));
      job.signal(victim, SIGKILL);
    }
    const std::string history = job.answer(0);
    EXPECT_THAT(history, AllOf(HasSubstr(named(1) + " ended"), HasSubstr(named(3) + " ended"),
                               testing::EndsWith("done")));
    EXPECT_EQ(job.answer(2), history);
    EXPECT_EQ(job.answer(4), history);
  }
}

TEST(MembershipRegroup, FrozenAndUnreachableProcessesAreExcluded) {
  const ForkedJob job(4, [](const WorldPlace& place) {
    Membership membership(place);
    membership.join(4, kShortS, "");
    return train_through(membership, 2, [&](int /*world*/) {
      if (place.process == 1) {
        ::raise(SIGSTOP);
      } else if (place.process == 2) {
        go_offline();
      }
    });
  });
  for (const int process : {0, 3}) {
    EXPECT_EQ(job.answer(process),
              fmt::format("[0, 3] with 2 workers: {} froze, {} was unreachable\nsum 3", named(1),
                          named(2)));
  }
  job.signal(1, SIGCONT);
  EXPECT_THAT(job.answer(1), HasSubstr("peer-lost: process 1 was excluded from the run"));
}

TEST(MembershipLiveness, ASlowProcessIsWaitedFor) {
  const ForkedJob job(3, [](const WorldPlace& place) {
    Membership membership(place);
    membership.join(3, kShortS, "");
    sleep_s(place.process == 2 ? 1.3 * kShortS : 0);
    const std::string texts =
        join(all_gather(membership.world(), std::string("a"), kPatienceS), "");
    sleep_s(place.process == 0 ? 1.3 * kShortS : 0);
    membership.leave();
    return texts + (membership.world()->first_cause() ? " failed" : "");
  });
  for (const int process : {0, 1, 2}) {
    EXPECT_EQ(job.answer(process), "aaa");
  }
}

TEST(MembershipLiveness, AFrozenProcessEndsAnExchangeOrACloseAndIsNamed) {
  const auto freezing = [](int frozen, bool exchanges) {
    return [=](const WorldPlace& place) {
      Membership membership(place);
      membership.join(3, kShortS, "");
      if (place.process == frozen) {
        ::raise(SIGSTOP);
      }
      if (exchanges) {
        barrier(membership.world(), kPatienceS);
      }
      membership.leave();
      return std::string("done");
    };
  };
  const ForkedJob in_close(3, freezing(0, false));
  const ForkedJob in_exchange(3, freezing(2, true));
  const auto names = [](int process) {
    return HasSubstr(fmt::format("timeout: process {0} (rank {0}) on {1} sent no heartbeat for 3 s",
                                 process, own_host_name()));
  };
  EXPECT_THAT(in_close.answer(1), names(0));
  EXPECT_THAT(in_close.answer(2), names(0));
  EXPECT_THAT(in_exchange.answer(0), names(2));
  EXPECT_THAT(in_exchange.answer(1), names(2));
}

TEST(MembershipLiveness, AJobThatIsPausedAsAWholeGoesOn) {
  const ForkedJob job(2, [](const WorldPlace& place) {
    Membership membership(place);
    membership.join(2, kShortS, "");
    sleep_s(0.2);
    ::raise(SIGSTOP);
    const int sum = sum_step(*membership.world());
    membership.leave();
    return std::to_string(sum);
  });
  job.await_stop(0);
  job.await_stop(1);
  sleep_s(1.3 * kShortS);
  job.signal(0, SIGCONT);
  sleep_s(0.1);
  job.signal(1, SIGCONT);
  EXPECT_EQ(job.answer(0), "3");
  EXPECT_EQ(job.answer(1), "3");
}

TEST(MembershipNetwork, ALocalJobListensOnLoopbackOnly) {
  const ForkedJob job(2, [](const WorldPlace& place) {
    Membership membership(place);
    membership.join(2, kNeverS, "");
    const std::string text = listening_addresses() + ", " + membership.network_note();
    membership.leave();
    return text;
  });
  EXPECT_EQ(job.answer(0), "127.0.0.1, process 0 sends and receives tensors at 127.0.0.1");
  EXPECT_EQ(job.answer(1), "127.0.0.1, process 1 sends and receives tensors at 127.0.0.1");
  const ForkedJob at_rendezvous(1, [](const WorldPlace& place) {
    std::string addresses;
    rendezvous(place, {.publish_port = [&](int) { addresses = listening_addresses(); }}, kNeverS);
    return addresses;
  });
  EXPECT_EQ(at_rendezvous.answer(0), "127.0.0.1");
}

TEST(MembershipNetwork, TheInterfaceIsChosenByName) {
  const auto with_interface = [](const char* name) {
    return [name](const WorldPlace& place) {
      ::setenv("GLOO_SOCKET_IFNAME", name, 1);
      Membership membership(place);
      membership.join(2, kNeverS, "");
      const std::string note = membership.network_note();
      membership.leave();
      return note;
    };
  };
  EXPECT_THAT(ForkedJob(2, with_interface("lo")).answer(1),
              HasSubstr("at 127.0.0.1 (GLOO_SOCKET_IFNAME=lo)"));
  EXPECT_THAT(ForkedJob(2, with_interface("lo,nosuch0")).answer(1),
              AllOf(HasSubstr("invalid-argument: GLOO_SOCKET_IFNAME"), HasSubstr("`nosuch0`")));
}

TEST(MembershipNetwork, AProcessConnectsOnlyToWhomItTalks) {
  const ForkedJob job(8, [](const WorldPlace& place) {
    const std::size_t inherited = own_sockets().size();
    Membership membership(place);
    membership.join(8, kNeverS, "");
    sum_step(*membership.world());
    all_gather(membership.world(), std::string("text"),
               kPatienceS);  // through process 0, not all to all
    const std::size_t sockets = own_sockets().size() - inherited;
    barrier(membership.world(), kPatienceS);
    membership.leave();
    return std::to_string(sockets);
  });
  // Two descriptors of the listener, the control connection, and two to each neighbour in the ring.
  EXPECT_EQ(job.answer(4), "7");
  // The listener's two, seven control connections, and two to each of processes 1, 2 and 7.
  EXPECT_EQ(job.answer(0), "15");
}

TEST(MembershipNetwork, TheLimitOnOpenFilesIsRaisedOrNamed) {
  const auto with_hard_limit = [](rlim_t hard) {
    return [hard](WorldPlace place) {
      const rlimit limit{100, hard};
      ::setrlimit(RLIMIT_NOFILE, &limit);
      place.num_processes = 64;
      rlim_t raised = 0;
      const auto read_limit = [&](int) {
        rlimit now{};
        ::getrlimit(RLIMIT_NOFILE, &now);
        raised = now.rlim_cur;
      };
      try {
        rendezvous(place, {.publish_port = read_limit}, 0);
      } catch (const Error& error) {
        return raised == 0 ? std::string(error.what()) : std::to_string(raised);
      }
      return std::string();
    };
  };
  EXPECT_EQ(ForkedJob(1, with_hard_limit(400)).answer(0), "400");
  EXPECT_THAT(ForkedJob(1, with_hard_limit(100)).answer(0),
              HasSubstr("but the limit is 100; raise it (ulimit -n)"));
}

}  // namespace
}  // namespace millrace
