#include "millrace/comm/control/rendezvous.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/socket.h>

#include <algorithm>
#include <deque>
#include <optional>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/base/error_text.h"
#include "millrace/base/host_name.h"
#include "millrace/base/text.h"
#include "millrace/comm/frame.h"

namespace millrace {
namespace {

constexpr double kRetryS = 0.03;
constexpr double kLongWaitS = 20;

ControlMessage refusal(const Error& error) {
  return {.kind = ControlMessage::Kind::kRefused, .texts = {to_text(error, 4096)}};
}

Error other_secret(const std::string& host, int port) {
  return {ErrorCode::kInvalidArgument,
          fmt::format("the job on {}:{} has another secret; give all processes the same "
                      "MILLRACE_SECRET, and each job a port of its own",
                      host, port)};
}

Error missing_secret(const RendezvousOptions& options) {
  return {ErrorCode::kInvalidArgument,
          "the processes are on several hosts, and MILLRACE_SECRET is not set; " +
              options.secret_remedy};
}

// Ends the socket also in child processes that were forked while it was open.
void shut_down(const TcpSocket& socket) {
  if (socket.is_open()) {
    ::shutdown(socket.fd(), SHUT_RDWR);
  }
}

// Tells when to call RendezvousOptions::on_delay.
class DelayNotice {
 public:
  bool is_due(const RendezvousOptions& options) {
    return options.on_delay && monotonic_s() > due_s_ && !std::exchange(was_due_, true);
  }

 private:
  const double due_s_ = monotonic_s() + kLongWaitS;
  bool was_due_ = false;
};

// Process 0's side.
class RendezvousServer {
 public:
  RendezvousServer(const WorldPlace& place, const RendezvousOptions& options)
      : place_(place),
        options_(options),
        loopback_only_(is_loopback(place.store_host) && !options.several_hosts),
        listener_(place.listener_fd >= 0 ? TcpSocket(::fcntl(place.listener_fd, F_DUPFD_CLOEXEC, 0))
                                         : TcpSocket::listen(loopback_only_ ? place.store_host : "",
                                                             place.store_port)) {
    result_.hosts.resize(static_cast<std::size_t>(place.num_processes));
    result_.hosts[0] = own_host_name();
    result_.statuses.resize(result_.hosts.size());
    result_.statuses[0] = options.status;
    if (place.encrypt) {
      result_.tensor_secret = place.secret;
    }
    if (options.publish_port) {
      options.publish_port(listener_.local_port());
    }
  }
  RendezvousServer(const RendezvousServer&) = delete;
  RendezvousServer& operator=(const RendezvousServer&) = delete;

  ~RendezvousServer() {
    if (!options_.status.empty()) {
      shut_down(listener_);
      for (const ControlConnection& applicant : applicants_) {
        shut_down(applicant.socket());
      }
      for (const auto& [process, connection] : result_.connections) {
        shut_down(connection.socket());
      }
    }
  }

  Rendezvous run(double deadline_s) {
    DelayNotice notice;
    while (std::ssize(result_.connections) + 1 < place_.num_processes) {
      if (monotonic_s() > deadline_s) {
        give_up();
      }
      if (notice.is_due(options_)) {
        options_.on_delay(fmt::format("still waiting at {}:{} for process {}", place_.store_host,
                                      listener_.local_port(), missing_processes()));
      }
      wait(deadline_s);
      drop_departed();
      accept_and_admit();
    }
    shut_down(listener_);  // before anybody can go on to another rendezvous at this port
    listener_ = {};
    start();
    return std::move(result_);
  }

 private:
  void wait(double deadline_s) const {
    std::vector<pollfd> descriptors = {{listener_.fd(), POLLIN, 0}};
    for (const ControlConnection& applicant : applicants_) {
      descriptors.push_back(applicant.descriptor());
    }
    for (const auto& [process, connection] : result_.connections) {
      descriptors.push_back(connection.descriptor());
    }
    constexpr double kLookS = 0.05;
    await_descriptors(descriptors, std::min(deadline_s - monotonic_s(), kLookS));
    if ((descriptors.front().revents & POLLHUP) != 0) {
      throw Error(ErrorCode::kPeerLost, "a process failed before all processes had joined");
    }
    if (options_.on_wait) {
      options_.on_wait();
    }
  }

  // Closes a connection on which something else than a process of this job speaks.
  std::optional<ControlMessage> next_message(ControlConnection& connection) {
    try {
      return connection.receive();
    } catch (const TlsError& error) {
      refused_secret_ |= error.is_other_secret();
    } catch (const Error&) {
      connection.close();
    }
    return std::nullopt;
  }

  void drop_departed() {
    for (auto& [process, connection] : result_.connections) {
      next_message(connection);
    }
    std::erase_if(result_.connections, [](const auto& each) { return !each.second.is_open(); });
  }

  void accept_and_admit() {
    if (TcpSocket socket = listener_.accept(); socket.is_open()) {
      applicants_.emplace_back(std::move(socket), TlsSession::Role::kServer, place_.secret);
    }
    for (ControlConnection& applicant : applicants_) {
      if (const std::optional<ControlMessage> message = next_message(applicant)) {
        admit(std::exchange(applicant, {}), *message);
      }
    }
    std::erase_if(applicants_, [](const ControlConnection& each) { return !each.is_open(); });
    if (std::ssize(applicants_) > place_.num_processes) {
      applicants_.pop_front();  // a process of the job would connect again
    }
  }

  void admit(ControlConnection connection, const ControlMessage& hello) {
    if (hello.kind != ControlMessage::Kind::kHello ||
        (hello.texts.size() != 4 && hello.texts.size() != 5)) {
      return;
    }
    if (const std::optional<Error> error = objection(hello)) {
      connection.send(refusal(*error));
      return;
    }
    connection.send({.kind = ControlMessage::Kind::kAccepted,
                     .number = options_.status.empty() ? 0U : 1U,
                     .texts = {place_.encrypt ? "1" : "0"}});
    const auto process = static_cast<int>(hello.number);
    result_.hosts[hello.number] = hello.texts[3];
    result_.statuses[hello.number] = hello.texts.size() > 4 ? hello.texts[4] : "";
    result_.connections[process] = std::move(connection);
    if (place_.secret.empty() && !is_local(result_.connections[process].socket())) {
      for (auto& [other, each] : result_.connections) {
        each.send(refusal(missing_secret(options_)));
      }
      throw missing_secret(options_);
    }
  }

  std::optional<Error> objection(const ControlMessage& hello) const {
    const std::string where = fmt::format("{}:{}", place_.store_host, listener_.local_port());
    if (hello.texts[0] != place_.job_id || hello.texts[1] != std::to_string(place_.num_processes) ||
        hello.number == 0 || hello.number >= result_.hosts.size()) {
      return Error(ErrorCode::kInvalidArgument,
                   fmt::format("another job answers on {}: expected job {} of {:.10} processes, "
                               "found {} of {}; give each job a port of its own",
                               where, in_quotes(hello.texts[0]), hello.texts[1],
                               in_quotes(place_.job_id), place_.num_processes));
    }
    if (hello.texts[2] != frame_layout()) {
      return Error(ErrorCode::kUnsupported,
                   fmt::format("process 0 runs a different build of Millrace ({}; this one: "
                               "{:.100})",
                               frame_layout(), hello.texts[2]));
    }
    if (result_.connections.contains(static_cast<int>(hello.number))) {
      return Error(ErrorCode::kInvalidArgument,
                   fmt::format("two processes claim to be process {} of this job on {}; is it "
                               "running twice with one port?",
                               hello.number, where));
    }
    return std::nullopt;
  }

  std::string missing_processes() const {
    std::vector<std::string> missing;
    for (int process = 1; process < place_.num_processes; ++process) {
      if (!result_.connections.contains(process)) {
        missing.push_back(std::to_string(process));
      }
    }
    return join(missing, ", ");
  }

  [[noreturn]] void give_up() {
    std::string hint;
    if (refused_secret_) {
      hint = " A process with another MILLRACE_SECRET was refused";
    } else if (loopback_only_) {
      hint = fmt::format(" Other hosts cannot reach process 0 at {}", place_.store_host);
    }
    const Error error(ErrorCode::kTimeout,
                      fmt::format("expected {} processes, but process {} has not joined in time; "
                                  "was it started, with the same address and port?{}",
                                  place_.num_processes, missing_processes(), hint));
    for (auto& [process, connection] : result_.connections) {
      if (options_.status.empty()) {  // otherwise the others keep their own deadlines
        connection.send(refusal(error));
      }
    }
    throw Error(error);
  }

  static bool is_local(const TcpSocket& socket) {
    const std::string remote = socket.remote_address();
    return is_loopback(remote) || remote == socket.local_address();
  }

  bool is_on_this_host(int process) const {
    return result_.hosts[static_cast<std::size_t>(process)] == result_.hosts[0] &&
           is_local(result_.connections.at(process).socket());
  }

  // The processes of this host use the address at which another host reached it, else loopback.
  void start() {
    result_.address = place_.store_host == "::1" ? "::1" : "127.0.0.1";
    for (const auto& [process, connection] : result_.connections) {
      if (!is_on_this_host(process) && is_loopback(result_.address)) {
        result_.address = connection.socket().local_address();
      }
    }
    ControlMessage message{.kind = ControlMessage::Kind::kStart, .texts = {""}};
    message.texts.insert(message.texts.end(), result_.hosts.begin(), result_.hosts.end());
    if (std::ranges::all_of(result_.statuses, [](const auto& each) { return each.empty(); })) {
      result_.statuses.clear();
    }
    message.texts.insert(message.texts.end(), result_.statuses.begin(), result_.statuses.end());
    for (auto& [process, connection] : result_.connections) {
      const bool here =
          is_on_this_host(process) || is_loopback(connection.socket().local_address());
      message.texts[0] = here ? result_.address : "";
      connection.send(message);
    }
  }

  const WorldPlace& place_;
  const RendezvousOptions& options_;
  const bool loopback_only_;
  TcpSocket listener_;
  std::deque<ControlConnection> applicants_;  // connected, and not yet admitted
  bool refused_secret_ = false;
  Rendezvous result_;
};

// The side of the other processes.
class RendezvousClient {
 public:
  RendezvousClient(const WorldPlace& place, const RendezvousOptions& options)
      : place_(place), options_(options) {}
  RendezvousClient(const RendezvousClient&) = delete;
  RendezvousClient& operator=(const RendezvousClient&) = delete;
  ~RendezvousClient() { shut_down(connection_.socket()); }

  Rendezvous run(double deadline_s) {
    DelayNotice notice;
    while (monotonic_s() < deadline_s) {
      if (options_.on_wait) {
        options_.on_wait();
      }
      if (!accepted_) {
        connect(deadline_s);
      }
      if (!accepted_ && port_ != 0 && notice.is_due(options_)) {
        options_.on_delay(fmt::format("process {} cannot reach process 0 at {}:{} yet ({})",
                                      place_.process, place_.store_host, port_, problem_));
      }
      if (const std::optional<ControlMessage> message = next_message()) {
        if (accepted_ && message->kind == ControlMessage::Kind::kStart) {
          return result_of(*message);
        }
        if (message->kind == ControlMessage::Kind::kRefused && !message->texts.empty()) {
          throw error_from_text(message->texts[0]);
        }
        take_acceptance(*message);
      } else if (accepted_ && !connection_.is_open() && server_may_leave_) {
        accepted_ = false;
      } else if (accepted_ && !connection_.is_open()) {
        throw Error(ErrorCode::kPeerLost,
                    fmt::format("process 0 on {} ended before all processes had joined",
                                place_.store_host));
      } else {
        std::vector<pollfd> descriptors = {connection_.descriptor()};  // just a pause, if closed
        await_descriptors(descriptors, kRetryS);
      }
    }
    throw timed_out();
  }

 private:
  void connect(double deadline_s) {
    constexpr double kAttemptS = 5;
    const int port =
        place_.store_port == 0 && options_.find_port ? options_.find_port() : place_.store_port;
    if (port == 0 || (port == port_ && connection_.is_open())) {
      return;
    }
    port_ = port;
    connection_ = ControlConnection(
        TcpSocket::connect(place_.store_host, port, std::min(kAttemptS, deadline_s - monotonic_s()),
                           problem_),
        TlsSession::Role::kClient, place_.secret);
    if (connection_.is_open()) {
      problem_ = "the connection is accepted, but process 0 does not answer";
      ControlMessage hello{.kind = ControlMessage::Kind::kHello,
                           .number = static_cast<uint32_t>(place_.process),
                           .texts = {place_.job_id, std::to_string(place_.num_processes),
                                     frame_layout(), own_host_name()}};
      if (!options_.status.empty()) {
        hello.texts.push_back(options_.status);
      }
      connection_.send(hello);
    }
  }

  void take_acceptance(const ControlMessage& message) {
    if (message.kind != ControlMessage::Kind::kAccepted || message.texts.size() != 1) {
      throw foreign_answer();
    }
    accepted_ = true;
    server_may_leave_ = message.number != 0;
    encrypts_ = message.texts[0] != "0";
  }

  std::optional<ControlMessage> next_message() {
    try {
      return connection_.receive();
    } catch (const TlsError& error) {
      throw error.is_other_secret() ? other_secret(place_.store_host, port_) : foreign_answer();
    } catch (const Error&) {
      throw foreign_answer();
    }
  }

  Rendezvous result_of(const ControlMessage& start) {
    const std::ptrdiff_t count = place_.num_processes;
    if (std::ssize(start.texts) != 1 + count && std::ssize(start.texts) != 1 + 2 * count) {
      throw foreign_answer();
    }
    Rendezvous result;
    result.process = place_.process;
    result.hosts.assign(start.texts.begin() + 1, start.texts.begin() + 1 + count);
    result.statuses.assign(start.texts.begin() + 1 + count, start.texts.end());
    result.address = start.texts[0].empty() ? connection_.socket().local_address() : start.texts[0];
    result.connections[0] = std::move(connection_);
    if (encrypts_) {
      result.tensor_secret = place_.secret;
    }
    return result;
  }

  Error foreign_answer() const {
    return {ErrorCode::kInvalidArgument,
            fmt::format("another program answers on {}:{}, or another version of Millrace; set "
                        "MASTER_PORT to a free port",
                        place_.store_host, port_)};
  }

  Error timed_out() const {
    if (accepted_) {
      return {ErrorCode::kTimeout,
              fmt::format("expected {} processes, but one has not joined in time, or process 0 on "
                          "{} is frozen; were all started, with the same address and port?",
                          place_.num_processes, place_.store_host)};
    }
    if (port_ == 0) {
      return {ErrorCode::kTimeout, "process 0 has not joined in time; did it fail?"};
    }
    return {ErrorCode::kTimeout,
            fmt::format("process {} could not reach process 0 on {}:{} in time: {}; was it "
                        "started, with the same address and port?",
                        place_.process, place_.store_host, port_, problem_)};
  }

  const WorldPlace& place_;
  const RendezvousOptions& options_;
  ControlConnection connection_;
  int port_ = 0;
  bool accepted_ = false;
  bool encrypts_ = true;
  bool server_may_leave_ = false;  // it only exchanges statuses
  std::string problem_;            // of the last attempt
};

}  // namespace

Rendezvous rendezvous(const WorldPlace& place, const RendezvousOptions& options, double timeout_s) {
  if (place.secret.empty() && options.several_hosts) {
    throw missing_secret(options);
  }
  const double deadline_s = monotonic_s() + std::max(timeout_s, place.join_timeout_s);
  const std::string address =
      options.interfaces.empty() ? "" : interface_address(options.interfaces);
  // Process 0 has a control connection and two for tensors to every other process. The others need
  // those three, and two for each neighbour in a pipeline.
  reserve_sockets(place.process == 0 ? 3 * (place.num_processes - 1) : 7, place.num_processes);
  Rendezvous result;
  do {
    result = place.process == 0 ? RendezvousServer(place, options).run(deadline_s)
                                : RendezvousClient(place, options).run(deadline_s);
  } while (options.status.empty() && !result.statuses.empty());
  if (!address.empty()) {
    result.address = address;
  }
  return result;
}

}  // namespace millrace
