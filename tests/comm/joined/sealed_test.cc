// Worlds whose processes count as being on different hosts.
#include <ATen/ops/arange.h>
#include <gmock/gmock.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <filesystem>
#include <set>

#include "tests/comm/joined/joined_bodies.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

// Only process 0 gets `encrypt`.
Worlds worlds_on_hosts(int num_ranks, const std::vector<std::string>& hosts, bool encrypt = true) {
  std::atomic<int> port{0};
  const auto count = static_cast<int>(hosts.size());
  return made_by_all(count, [&](int process) {
    WorldPlace place = loopback_place(process, count);
    place.secret = "the secret of this test";
    place.encrypt = encrypt || process > 0;
    Rendezvous meeting = rendezvous(place, shared_port(port), 60);
    meeting.hosts = hosts;
    JoinedOptions options;
    options.num_ranks = num_ranks;
    return std::make_unique<JoinedWorld>(
        join_gloo(std::make_shared<ControlPlane>(std::move(meeting), 60), 60), options);
  });
}

// This process's connections to `ports`, or else the ports at which it listens.
std::set<int> own_sockets(const std::set<int>& ports = {}) {
  std::set<int> found;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    TcpSocket socket(std::stoi(entry.path().filename()));
    int listens = 0;
    socklen_t size = sizeof(listens);
    int protocol = 0;
    ::getsockopt(socket.fd(), SOL_SOCKET, SO_ACCEPTCONN, &listens, &size);
    ::getsockopt(socket.fd(), SOL_SOCKET, SO_PROTOCOL, &protocol, &size);
    if (protocol == IPPROTO_TCP && listens != 0 && ports.empty()) {
      found.insert(socket.local_port());
    } else if (protocol == IPPROTO_TCP && listens == 0 && ports.contains(socket.local_port())) {
      found.insert(socket.fd());
    }
    socket.release();
  }
  return found;
}

TEST(SealedWorld, CarriesMessagesAndSums) {
  Worlds two = worlds_on_hosts(4, {"a", "b"});
  EXPECT_EQ(thrown(on_all_ranks(two, pass_tensors_of_any_shape)), "");
  close_all(two);
  Worlds mixed = worlds_on_hosts(6, {"a", "a", "b", "b", "c", "d"});
  EXPECT_EQ(thrown(on_all_ranks(mixed, sum_exactly)), "");
  close_all(mixed);
}

TEST(SealedWorld, LargeTensorsCrossInBothDirections) {
  Worlds worlds = worlds_on_hosts(2, {"a", "b"});
  const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
    const at::Tensor values = at::arange(3'000'001);
    for (int i = 0; i < 3; ++i) {
      comm.send(1 - rank, {kBorder, 0, i}, values + rank + i);
    }
    for (int i = 0; i < 3; ++i) {
      EXPECT_TRUE(
          comm.receive(1 - rank, {kBorder, 0, i}, nullptr, nullptr).equal(values + 1 - rank + i));
    }
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

TEST(SealedWorld, UsesGloosCollectivesOnlyIfProcess0TurnsEncryptionOff) {
  for (const bool encrypt : {true, false}) {
    Worlds worlds = worlds_on_hosts(2, {"a", "b"}, encrypt);
    for (const auto& world : worlds) {
      EXPECT_EQ(world->offers_native(), !encrypt);
      use_backend(*world);
    }
    const std::string error = thrown(on_all_ranks(worlds, sum_exactly));
    EXPECT_EQ(error.find("cannot be encrypted") != std::string::npos, encrypt) << error;
    EXPECT_EQ(error.empty(), !encrypt);
    close_all(worlds);
  }
}

// The words are Gloo's header: size, operation, slot, offset, length and remote offset.
TEST(SealedWorld, InjectedBytesEndTheWorldAndNotTheProcess) {
  constexpr uint64_t kSend = 1;
  constexpr uint64_t kFrameSlot = 1;
  for (const uint64_t slot : {kFrameSlot, uint64_t{777}}) {  // TLS rejects one, and Gloo the other
    Worlds worlds = worlds_on_hosts(2, {"a", "b"});
    const std::array<uint64_t, 14> message = {112, kSend, slot, 0, 64, 0, 1, 2, 3, 4, 5, 6, 7, 8};
    for (const int fd : own_sockets(own_sockets())) {
      ::send(fd, message.data(), sizeof(message), MSG_NOSIGNAL);
    }
    const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
      comm.receive(1 - rank, {kBorder, 0, 0}, nullptr, nullptr);
    });
    ASSERT_TRUE(errors[0] && errors[1]);
    EXPECT_THAT(thrown(errors), ::testing::HasSubstr("data that was changed on the way"));
    close_all(worlds);
  }
}

}  // namespace
}  // namespace millrace
