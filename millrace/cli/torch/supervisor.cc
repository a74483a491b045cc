// The supervisor: a process that provides a script's workers, and ends them when the script
// ends. `millrace run` and python/millrace/_hosts.py start it with a request in JSON.
//
// It prints "ready" once the workers stand by. When the script connects to its Unix socket, it
// releases them, and sends the script its place and a listening socket, as one message. If a worker
// fails before all have joined, a second message gives the error. The script ends the workers by
// shutting its end of the connection down, and knows that they have ended when this end closes.
#include <fmt/format.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <cstddef>
#include <cstdlib>
#include <cstring>
#include <set>

#include "millrace/base/descriptor.h"
#include "millrace/base/value_list.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/worker_pool.h"
#include "millrace/launch/signals.h"

namespace millrace::cli {
namespace {

// The name is abstract, so no file stays behind.
Descriptor listen_for_script(const std::string& name) {
  Descriptor socket(::socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::size_t size = name.copy(&address.sun_path[1], sizeof(address.sun_path) - 1);
  if (::bind(socket.get(), reinterpret_cast<const sockaddr*>(&address),
             static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + size)) != 0 ||
      ::listen(socket.get(), SOMAXCONN) != 0) {
    throw Error(ErrorCode::kInternal,
                fmt::format("cannot open a Unix socket for the script: {}", std::strerror(errno)));
  }
  return socket;
}

// Not open unless a connection from the process `script` is waiting.
Descriptor accept_script(const Descriptor& listener, pid_t script) {
  Descriptor connection(::accept4(listener.get(), nullptr, nullptr, SOCK_CLOEXEC));
  ucred peer{};
  socklen_t size = sizeof(peer);
  if (::getsockopt(connection.get(), SOL_SOCKET, SO_PEERCRED, &peer, &size) != 0 ||
      peer.pid != script) {
    connection.close();
  }
  return connection;
}

// Attaches the descriptor `fd`, unless it is negative. A script that has ended gets nothing.
void send_to_script(const Descriptor& connection, const Value& value, int fd = -1) {
  std::string text = to_json(value, -1);
  iovec bytes = {text.data(), text.size()};
  alignas(cmsghdr) std::array<char, CMSG_SPACE(sizeof(int))> control{};
  msghdr message{};
  message.msg_iov = &bytes;
  message.msg_iovlen = 1;
  if (fd >= 0) {
    message.msg_control = control.data();
    message.msg_controllen = control.size();
    cmsghdr* header = CMSG_FIRSTHDR(&message);
    header->cmsg_level = SOL_SOCKET;
    header->cmsg_type = SCM_RIGHTS;
    header->cmsg_len = CMSG_LEN(sizeof(int));
    std::memcpy(CMSG_DATA(header), &fd, sizeof(int));
  }
  ::sendmsg(connection.get(), &message, MSG_NOSIGNAL);
}

bool has_poll_event(int fd, int16_t events) {
  pollfd descriptor = {fd, events, 0};
  return ::poll(&descriptor, 1, 0) > 0;
}

// Becomes readable when the process ends. Not open before Linux 5.3, or if a sandbox forbids it.
Descriptor open_pidfd(pid_t pid) {
  // The number on x86-64 and aarch64. The wheel's kernel headers lack its name.
  constexpr int kPidfdOpen = 434;
  return Descriptor(static_cast<int>(::syscall(kPidfdOpen, pid, 0)));
}

class Supervisor {
 public:
  explicit Supervisor(Reader& request)
      : script_(static_cast<pid_t>(request.integer("script"))),
        script_end_(open_pidfd(script_)),
        socket_(listen_for_script(request.text("socket"))) {
    start_workers(request);
    if (!pool_->faults().empty()) {
      pool_->stop();
      throw Error(pool_->faults().front().error);
    }
    const WorldPlace& place = pool_->place();
    address_ = script_address(place);
    listener_ = TcpSocket::listen(is_on_one_host(place) ? address_ : "",
                                  place.store_served ? 0 : place.store_port);
  }

  void run() {
    while (is_script_running() && !has_poll_event(connection_.get(), POLLIN)) {
      wait();
      report_faults();
      report_silent_workers();
      if (socket_.open()) {
        connection_ = accept_script(socket_, script_);
      }
      if (socket_.open() && connection_.open()) {
        socket_.close();
        release_workers();
      }
    }
    if (!connection_.open() && pool_->place().num_processes > 1) {
      print_launcher_line(
          "the script ended without using its workers, which serve only millrace.parallelize");
    }
    listener_ = {};
    pool_->stop();
  }

 private:
  bool is_script_running() const {
    return script_end_.open() ? !has_poll_event(script_end_.get(), POLLIN) : !has_ended(script_);
  }

  void start_workers(Reader& request) {
    const auto check_script = [this] {
      if (!is_script_running()) {
        throw Error(ErrorCode::kInterrupted, "interrupted while the workers started");
      }
    };
    LaunchOptions options{.hosts = request.text("file", "")};
    if (request.has("processes")) {
      options.processes = static_cast<int>(request.integer("processes"));
    }
    if (request.has("env")) {
      options.env = request.texts("env");
    }
    const auto lines = request.has("hosts") ? request.texts("hosts") : std::vector<std::string>();
    if (lines.empty() && options.hosts.empty() && find_launcher(std::getenv).num_processes > 1) {
      pool_.emplace(find_worker_world(options.processes, std::getenv), check_script);
      return;
    }
    const WorkerPlan plan = plan_workers(options, lines, std::getenv);
    devices_ = plan.processes.front().devices;
    pool_.emplace(plan, check_script);
  }

  void wait() {
    constexpr double kLookS = 0.2;
    WorkerProcesses* processes = pool_->processes();
    std::vector<pollfd> descriptors =
        processes == nullptr ? std::vector<pollfd>() : processes->descriptors();
    descriptors.push_back({script_end_.get(), POLLIN, 0});
    descriptors.push_back({socket_.get(), POLLIN, 0});
    descriptors.push_back({connection_.get(), POLLIN, 0});
    await_descriptors(descriptors, kLookS);
  }

  void release_workers() {
    if (WorkerProcesses* processes = pool_->processes()) {
      processes->show_output();
    }
    StandbyServer& standby = *pool_->standby();
    members_ = standby.release(listener_.local_port());
    report_silent_workers();
    for (int process = 0; process < pool_->place().num_processes; ++process) {
      if (pool_->processes() == nullptr && !is_member(process)) {
        report_dropped(process, worker_name(process) + " was lost");
      }
    }
    Value place = Value::map();
    place.set("address", Value::of(address_));
    place.set("port", Value::of(listener_.local_port()));
    place.set("secret", Value::of(pool_->place().secret));
    place.set("names", value_list(members_, [&](int member) {
                return Value::of(standby.names().at(member));
              }));
    place.set("devices", value_list(devices_));
    send_to_script(connection_, place, listener_.fd());
  }

  bool is_member(int process) const { return std::ranges::count(members_, process) > 0; }

  std::string worker_name(int process) {
    return fmt::format("the worker on {} (process {})", pool_->standby()->names().at(process),
                       process);
  }

  // Says once why a worker was lost in standby.
  void report_dropped(int process, const std::string& cause) {
    if (dropped_.insert(process).second) {
      print_launcher_line(cause + "; the script continues without it");
    }
  }

  void report_silent_workers() {
    for (int process = 1; process < pool_->place().num_processes; ++process) {
      if (!is_member(process) && pool_->standby()->has_fallen_silent(process)) {
        report_dropped(process, worker_name(process) + " has stopped answering");
      }
    }
  }

  void report_faults() {
    WorkerProcesses* processes = pool_->processes();
    if (processes == nullptr) {
      return;
    }
    for (const auto& [process, error, is_consequence] : processes->take_faults()) {
      if (!is_member(process)) {
        report_dropped(process, error.message());
      } else if (!has_poll_event(listener_.fd(), 0)) {  // the rendezvous shuts it down at its end
        send_to_script(connection_, to_value(error));
        ::shutdown(listener_.fd(), SHUT_RDWR);  // ends the script's wait
      } else if (!is_consequence) {
        print_launcher_line(error.message());
      }
    }
  }

  const pid_t script_;
  const Descriptor script_end_;
  Descriptor socket_;      // until the script connects
  Descriptor connection_;  // from then on
  std::optional<WorkerPool> pool_;
  std::vector<std::string> devices_;  // of the script
  std::string address_;               // of the script's rendezvous
  TcpSocket listener_;
  std::vector<int> members_;  // the processes that were released
  std::set<int> dropped_;     // those whose loss in standby was reported
};

// Neither its parent's end nor a stop signal may kill this process, which ends the workers first.
void outlive_script() {
  ::prctl(PR_SET_PDEATHSIG, 0);
  for (const int signal : kStopSignals) {
    std::signal(signal, SIG_IGN);
  }
  std::signal(SIGTTOU, SIG_IGN);
  std::signal(SIGCHLD, SIG_DFL);  // if it is ignored, children leave no exit status
}

}  // namespace

int run_supervisor(const std::string& request_json) {
  const Document document = parse_json(request_json, "the supervisor's request");
  Reader request(document);
  outlive_script();
  return guarded(request.boolean("json"), [&] {
    Supervisor supervisor(request);
    Output(false).answer("ready\n");
    supervisor.run();
    return 0;
  });
}

}  // namespace millrace::cli
