// The rendezvous and the control plane, with a thread for each process.
#include <gmock/gmock.h>
#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>

#include "millrace/base/secure_random.h"
#include "millrace/comm/c10d/store.h"
#include "millrace/comm/engines.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

using testing::HasSubstr;

constexpr double kLongS = 60;

TEST(Heartbeats, SilenceEndsAtTheTimeout) {
  HeartbeatClock clock(3, 10, 100);
  int beats = 0;
  for (int quarter = 1; quarter <= 41; ++quarter) {
    EXPECT_FALSE(clock.is_silent(2));
    beats += clock.tick(100 + quarter / 4.0) ? 1 : 0;
    clock.heard(1);
  }
  EXPECT_EQ(beats, 21);
  EXPECT_FALSE(clock.is_silent(1));
  EXPECT_TRUE(clock.is_silent(2));
}

TEST(Heartbeats, APauseOfThisProcessIsNotSilence) {
  HeartbeatClock clock(2, 10, 100);
  EXPECT_TRUE(clock.tick(4000));
  EXPECT_FALSE(clock.is_silent(1));
}

TEST(Rendezvous, AnotherJobOnThePortIsRefused) {
  std::atomic<int> port{0};
  const auto errors = run_ranks(2, [&](int process) {
    WorldPlace place = loopback_place(process, 2);
    if (process == 1) {
      place.job_id = "yours";
      EXPECT_THAT([&] { rendezvous(place, shared_port(port), kLongS); },
                  testing::ThrowsMessage<Error>(HasSubstr("another job")));
      place = loopback_place(process, 2);
    }
    EXPECT_EQ(rendezvous(place, shared_port(port), kLongS).hosts.size(), 2U);
  });
  EXPECT_EQ(thrown(errors), "");
}

TEST(Rendezvous, AProcessWithoutTheSecretTakesNoPlaceAndLearnsNoJobId) {
  std::atomic<int> port{0};
  const std::string secret = random_token();
  const auto errors = run_ranks(2, [&](int process) {
    WorldPlace place = loopback_place(process, 2);
    for (int attempt = 0; process == 1 && attempt < 2; ++attempt) {
      EXPECT_THAT([&] { rendezvous(place, shared_port(port), kLongS); },
                  testing::ThrowsMessage<Error>(testing::AllOf(HasSubstr("another secret"),
                                                               testing::Not(HasSubstr("job-7")))));
      place.job_id = "job-7";
      place.secret = random_token();
    }
    place.job_id = "job-7";
    place.secret = secret;
    EXPECT_EQ(rendezvous(place, shared_port(port), kLongS).hosts.size(), 2U);
  });
  EXPECT_EQ(thrown(errors), "");
}

// Returns what the other side has sent, once it has closed the connection.
std::string answer_with(const TcpSocket& listener, const std::string& secret) {
  std::vector<pollfd> descriptors = {{listener.fd(), POLLIN, 0}};
  await_descriptors(descriptors, kLongS);
  ControlConnection connection(listener.accept(), TlsSession::Role::kServer, secret);
  std::string received;
  while (connection.is_open()) {
    descriptors = {connection.descriptor()};
    await_descriptors(descriptors, kLongS);
    try {
      received += to_bytes(connection.receive().value_or(ControlMessage()));
    } catch (const TlsError&) {
      break;
    }
  }
  return received;
}

TEST(Rendezvous, AProcess0WithoutTheSecretIsRefusedAndLearnsNoJobId) {
  const TcpSocket listener = TcpSocket::listen("127.0.0.1", 0);
  WorldPlace place = loopback_place(1, 2);
  place.store_port = listener.local_port();
  place.secret = random_token();
  const auto errors = run_ranks(2, [&](int process) {
    if (process == 1) {
      rendezvous(place, {}, kLongS);
    } else {
      EXPECT_THAT(answer_with(listener, random_token()), testing::Not(HasSubstr(place.job_id)));
    }
  });
  EXPECT_THAT(thrown(errors), HasSubstr("another secret"));
}

TEST(Rendezvous, SeveralHostsNeedASecret) {
  const RendezvousOptions options{.several_hosts = true, .secret_remedy = "set it"};
  for (const int process : {0, 1}) {
    EXPECT_THAT([&] { rendezvous(loopback_place(process, 2), options, kLongS); },
                testing::ThrowsMessage<Error>(HasSubstr("MILLRACE_SECRET is not set; set it")));
  }
}

TEST(Rendezvous, TheJoinTimeoutOutlastsThatOfSteps) {
  std::atomic<int> port{0};
  const auto errors = run_ranks(2, [&](int process) {
    WorldPlace place = loopback_place(process, 2);
    place.join_timeout_s = kLongS;
    rendezvous(place, shared_port(port), 0);
  });
  EXPECT_EQ(thrown(errors), "");
}

TEST(Rendezvous, AnExchangeOfStatusesStartsNoJob) {
  for (const int asker : {0, 1}) {
    std::atomic<int> port{0};
    const auto errors = run_ranks(3, [&](int process) {
      const WorldPlace place = loopback_place(process, 3);
      if (process == asker) {
        RendezvousOptions options = shared_port(port);
        options.status = "step 4";
        std::vector<std::string> expected(3);
        expected[asker] = options.status;
        EXPECT_EQ(rendezvous(place, options, kLongS).statuses, expected);
      }
      EXPECT_TRUE(rendezvous(place, shared_port(port), kLongS).statuses.empty());
    });
    EXPECT_EQ(thrown(errors), "");
  }
}

TEST(Rendezvous, AProcess0ThatGivesUpAnExchangeEndsNoOtherWait) {
  std::atomic<int> port{0};
  std::atomic<bool> has_given_up{false};
  const auto errors = run_ranks(3, [&](int process) {
    const WorldPlace place = loopback_place(process, 3);
    if (process == 0) {
      RendezvousOptions options = shared_port(port);
      options.status = "step 4";
      EXPECT_THROW(rendezvous(place, options, 0.3), Error);
      has_given_up = true;
      has_given_up.notify_all();
    } else if (process == 2) {
      has_given_up.wait(false);
    }
    EXPECT_EQ(rendezvous(place, shared_port(port), kLongS).hosts.size(), 3U);
  });
  EXPECT_EQ(thrown(errors), "");
}

TEST(Rendezvous, TheMissingAreNamed) {
  EXPECT_THAT([] { rendezvous(loopback_place(0, 3), {}, 0.05); },
              testing::ThrowsMessage<Error>(HasSubstr("process 1, 2 has not joined")));
}

TEST(Rendezvous, ASecondProcessOfOneNumberIsRefused) {
  std::atomic<int> port{0};
  const auto errors = run_ranks(3, [&](int thread) {
    try {
      rendezvous(loopback_place(std::min(thread, 1), 3), shared_port(port), kLongS);
    } catch (const Error&) {
      rendezvous(loopback_place(2, 3), shared_port(port), kLongS);  // lets the others finish
      throw;
    }
  });
  EXPECT_EQ(std::ranges::count_if(errors, [](const auto& error) { return error.has_value(); }), 1);
  EXPECT_THAT(thrown(errors), HasSubstr("two processes claim to be process 1"));
}

TEST(Rendezvous, ABusyPortIsRejected) {
  const TcpSocket taken = TcpSocket::listen("127.0.0.1", 0);
  WorldPlace place = loopback_place(0, 2);
  place.store_port = taken.local_port();
  EXPECT_THAT([&] { rendezvous(place, {}, kLongS); },
              testing::ThrowsMessage<Error>(HasSubstr("in use")));
}

TEST(Rendezvous, AProcess0ThatNeverAnswersIsATimeout) {
  const TcpSocket frozen = TcpSocket::listen("127.0.0.1", 0);
  WorldPlace place = loopback_place(1, 2);
  place.store_port = frozen.local_port();
  EXPECT_THAT([&] { rendezvous(place, {}, 0.2); },
              testing::Throws<Error>(testing::Property(&Error::code, ErrorCode::kTimeout)));
}

// Each host's agent counts its own restarts, and the store keeps the keys of earlier attempts.
TEST(Rendezvous, AttemptsUnderTorchrunNeedNoCommonRestartCount) {
  c10d::TCPStoreOptions server;
  server.isServer = true;
  server.waitWorkers = false;
  const TcpSocket listener = TcpSocket::listen("127.0.0.1", 0);
  server.port = static_cast<uint16_t>(listener.local_port());
  server.masterListenFd = ::dup(listener.fd());
  const c10d::TCPStore agent("127.0.0.1", server);
  for (const char* counts : {"00", "00", "10", "13"}) {
    const auto errors = run_ranks(2, [&](int process) {
      WorldPlace place = loopback_place(process, 2);
      place.started_by = "torchrun";
      place.store_served = true;
      place.store_port = server.port;
      place.job_id = std::string("run.") + counts[process];
      EXPECT_EQ(meet_processes(place, {}, kLongS)->generation().process, process);
    });
    EXPECT_EQ(thrown(errors), "") << counts;
  }
}

TEST(ControlPlane, BothEndsNameBytesThatWereInjected) {
  for (const std::string& bytes :
       {std::string(64, 'x'), "\x17\x03\x03\x01\x01" + std::string(257, 'x')}) {
    std::atomic<int> port{0};
    auto ends = made_by_all(2, [&](int process) {
      return rendezvous(loopback_place(process, 2), shared_port(port), kLongS);
    });
    ::send(ends[0].connections.at(1).socket().fd(), bytes.data(), bytes.size(), 0);
    for (const int process : {1, 0}) {
      const ControlPlane control(std::move(ends[process]), kLongS);
      while (!control.pending_loss()) {
        std::this_thread::yield();
      }
      EXPECT_THAT(control.pending_loss().value_or(ControlEvent()).text,
                  HasSubstr("changed on the way"));
    }
  }
}

TEST(GroupStore, ServesEveryProcess) {
  const auto controls = control_planes(2);
  const auto leader = group_store(controls[0], 0, "group", kLongS);
  const auto other = group_store(controls[1], 0, "group", kLongS);
  EXPECT_FALSE(other->check({"key"}));
  std::thread setter([&] { leader->set("key", std::string("value")); });
  EXPECT_EQ(other->get_to_str("key"), "value");
  setter.join();
  EXPECT_FALSE(group_store(controls[1], 0, "another", kLongS)->check({"key"}));
  EXPECT_EQ(other->add("count", -2), -2);
  EXPECT_EQ(leader->add("count", 5), 3);
  EXPECT_TRUE(other->deleteKey("key"));
  EXPECT_FALSE(leader->check({"count", "key"}));
}

TEST(GroupStore, AWaitEndsWithProcess0) {
  auto controls = control_planes(2);
  std::thread ends([&] { controls[0].reset(); });
  EXPECT_THAT([&] { group_store(controls[1], 0, "group", kLongS)->get("key"); },
              testing::Throws<Error>(testing::Property(&Error::code, ErrorCode::kPeerLost)));
  ends.join();
}

}  // namespace
}  // namespace millrace
