#include "millrace/comm/c10d/gloo_endpoint.h"

#include <c10/util/ScopeExit.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <gloo/transport/tcp/device.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <cerrno>
#include <chrono>
#include <csignal>
#include <latch>
#include <utility>
#include <vector>

#include "millrace/base/cores.h"
#include "millrace/comm/c10d/gloo_group.h"

namespace millrace {
namespace {

namespace gloo_tcp = ::gloo::transport::tcp;

gloo_tcp::DeviceLayout& members_of(const GlooEndpoint::Device& device) {
  auto& members = *reinterpret_cast<gloo_tcp::DeviceLayout*>(device.get());
  const gloo_tcp::attr& attributes = members.attributes;
  const bool is_ipv4 = attributes.ai_addr.ss_family == AF_INET;
  MILLRACE_CHECK(attributes.ai_addr.ss_family == attributes.ai_family &&
                     attributes.ai_addrlen ==
                         static_cast<int>(is_ipv4 ? sizeof(sockaddr_in) : sizeof(sockaddr_in6)),
                 "this PyTorch's Gloo does not match gloo_declarations");
  return members;
}

GlooEndpoint::Device new_gloo_device(const std::string& address) {
  // Gloo writes without MSG_NOSIGNAL, so a lost peer would kill this process too.
  struct sigaction action = {};
  if (::sigaction(SIGPIPE, nullptr, &action) == 0 && action.sa_handler == SIG_DFL) {
    std::signal(SIGPIPE, SIG_IGN);
  }
  try {
    return c10d::ProcessGroupGloo::createDeviceForHostname(address);
  } catch (const std::exception& error) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("Gloo cannot listen at {}: {}; name an interface in GLOO_SOCKET_IFNAME",
                            address, first_line_of(error)));
  }
}

}  // namespace

// Gloo gets a listener on our socket, so that it publishes that address, but accepts nothing.
GlooEndpoint::GlooEndpoint(const std::string& address)
    : device_(new_gloo_device(address)), listener_(TcpSocket::listen(address, 0)) {
  gloo_tcp::DeviceLayout& members = members_of(device_);
  gloo_tcp::attr attributes = members.attributes;
  attributes.bound_fd = ::fcntl(listener_.fd(), F_DUPFD_CLOEXEC, 0);
  // Not make_shared: libtorch exports that instantiation, for the class's real size.
  members.listener = std::make_unique<gloo_tcp::Listener>(members.loop, attributes);
  members.listener->shutdown();
  catch_loop_errors();
  thread_ = std::thread([this] { serve(); });
}

// Runs Gloo's event loop again within itself, under a handler. The connection that has thrown does
// so at each turn, until its group is destroyed. This waits for the inner loop, because events
// that the outer one has fetched with it would never be handled.
void GlooEndpoint::catch_loop_errors() {
  gloo_tcp::Loop* loop = members_of(device_).loop.get();
  const auto has_started = std::make_shared<std::latch>(1);
  loop->defer([loop, has_started, damage = damage_] {
    has_started->count_down();
    while (true) {
      try {
        loop->run();
        return;
      } catch (const std::exception& error) {
        const std::lock_guard lock(damage->mutex);
        damage->error = first_line_of(error);
      }
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
  });
  has_started->wait();
}

void GlooEndpoint::connect_group(int num_members,
                                 const std::function<void(const Device&)>& connect) {
  num_pairs_ += num_members;
  ++num_connecting_;
  const auto done = c10::make_scope_exit([this] { --num_connecting_; });
  connect(device_);
}

void GlooEndpoint::on_damage(std::function<void(const std::string&)> report) {
  const std::lock_guard lock(damage_->mutex);
  damage_->report = std::move(report);
}

void GlooEndpoint::close() {
  if (!closed_.exchange(true)) {
    ::shutdown(listener_.fd(), SHUT_RDWR);  // ends the thread's wait
    thread_.join();
  }
}

void GlooEndpoint::serve() {
  constexpr double kLookS = 0.1;
  constexpr int64_t kSpareApplicants = 16;
  unpin_thread();
  std::deque<TcpSocket> applicants;  // accepted, but they have not named their pair yet
  while (!closed_) {
    std::vector<pollfd> descriptors = {{listener_.fd(), POLLIN, 0}};
    for (const TcpSocket& socket : applicants) {
      descriptors.push_back({socket.fd(), POLLIN, 0});
    }
    await_descriptors(descriptors, kLookS);
    for (std::size_t i = 0; i < applicants.size(); ++i) {
      if (descriptors[i + 1].revents != 0) {
        pass_to_gloo(applicants[i]);
      }
    }
    std::erase_if(applicants, [](const TcpSocket& socket) { return !socket.is_open(); });
    if (TcpSocket socket = listener_.accept(); socket.is_open()) {
      applicants.push_back(std::move(socket));
    } else if (errno == EMFILE || errno == ENFILE) {  // the connection waits in the backlog
      std::this_thread::sleep_for(std::chrono::duration<double>(kLookS));
    }
    while (std::ssize(applicants) > (num_connecting_ > 0 ? num_pairs_ + kSpareApplicants : 0)) {
      applicants.pop_front();
    }
    report_damage();
  }
}

// Gloo's connections start with the number of their pair.
void GlooEndpoint::pass_to_gloo(TcpSocket& socket) {
  long pair = -1;
  const bool has_number = ::recv(socket.fd(), &pair, sizeof(pair), 0) == sizeof(pair);
  if (has_number && pair >= 0 && pair < num_pairs_ && num_connecting_ > 0) {
    const auto adopted = std::make_shared<gloo_tcp::SocketHolder>(socket.release());
    try {
      members_of(device_).listener->haveConnection({adopted, &adopted->socket}, pair);
    } catch (const std::exception& error) {
      const std::lock_guard lock(damage_->mutex);
      damage_->error = first_line_of(error);
    }
  }
  socket = {};
}

// On this thread, because the report may use the groups, which wait for Gloo's thread.
void GlooEndpoint::report_damage() {
  std::unique_lock lock(damage_->mutex);
  if (!damage_->error.empty() && damage_->report) {
    const std::string error = damage_->error;
    const auto report = std::exchange(damage_->report, nullptr);
    lock.unlock();
    report(error);
  }
}

}  // namespace millrace
