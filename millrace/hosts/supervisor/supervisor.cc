#include "millrace/hosts/supervisor/supervisor.h"

#include <fmt/format.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include <csignal>
#include <cstdlib>
#include <exception>
#include <optional>
#include <tuple>
#include <utility>

#include "millrace/base/descriptor.h"
#include "millrace/base/value_list.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/job_status.h"
#include "millrace/comm/launch/local_socket.h"
#include "millrace/comm/launch/signals.h"
#include "millrace/core/report/output.h"
#include "millrace/core/timeout.h"
#include "millrace/hosts/supervisor/script_progress.h"
#include "millrace/hosts/supervisor/worker_starter.h"

namespace millrace {
namespace {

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

LaunchOptions launch_options_of(Reader& request) {
  LaunchOptions options{.hosts = request.text("file", "")};
  if (request.has("processes")) {
    options.processes = static_cast<int>(request.integer("processes"));
  }
  for (int64_t i = 0; i < request.integer("variables", 0); ++i) {
    const char* argument = std::getenv(fmt::format("{}{}", kEnvArgumentVariable, i).c_str());
    MILLRACE_CHECK(argument != nullptr);
    options.env.emplace_back(argument);
  }
  return options;
}

class Supervisor {
 public:
  explicit Supervisor(Reader& request)
      : script_(static_cast<pid_t>(request.integer("script"))),
        may_restart_(request.boolean("may_restart", false)),
        script_end_(open_pidfd(script_)),
        socket_(listen_locally(request.text("socket"))),
        progress_(script_, static_cast<int>(request.integer("restarts", 0))),
        table_([this](const WorkerRecord& worker) { note_loss(worker); },
               [this](const Error& error) { return end_join(error); }) {
    const std::shared_ptr<WorkerPool> pool = start_workers(request);
    progress_.set_phase("", false);
    for (const std::string& note : pool->standby()->notes()) {
      print_launcher_line(note);
    }
    table_.add(pool);
    has_had_workers_ = pool->place().num_processes > 1;
  }

  void run() {
    constexpr double kLookS = 0.2;
    constexpr double kBusyLookS = 0.02;
    while (serve(starter_ && starter_->is_busy() ? kBusyLookS : kLookS)) {
      if (wants_workers_) {
        admit_workers();
      } else if (starter_ && !is_joining()) {  // both may need the same port
        start_missing();
      }
    }
    if (!connection_.open() && has_had_workers_) {
      print_launcher_line(
          "the script ended without using its workers, which serve only millrace.parallelize");
    }
    listener_ = {};
    starter_.reset();
    table_.stop();
  }

 private:
  bool is_script_running() const {
    return script_end_.open() ? !has_poll_event(script_end_.get(), POLLIN) : !has_ended(script_);
  }

  // The script's rendezvous shuts the socket down at its end.
  bool is_joining() const { return listener_.is_open() && !has_poll_event(listener_.fd(), 0); }

  std::shared_ptr<WorkerPool> start_workers(Reader& request) {
    const auto on_wait = [this](bool shows_phase) {
      if (!is_script_running()) {
        throw Error(ErrorCode::kInterrupted, "interrupted while the workers started");
      }
      progress_.set_phase(shows_phase ? "starting the workers" : "setting up the hosts",
                          shows_phase);
      inform_user();
    };
    const LaunchOptions options = launch_options_of(request);
    const auto lines = request.has("hosts") ? request.texts("hosts") : std::vector<std::string>();
    if (!lines.empty() || !options.hosts.empty() || find_launcher(std::getenv).num_processes <= 1) {
      return starter_.emplace(options, lines).start(request.integer("restarts", 0) == 0, on_wait);
    }
    // The rendezvous itself says for whom it waits.
    auto pool = std::make_shared<WorkerPool>(find_worker_world(options.processes, std::getenv),
                                             [&] { on_wait(false); });
    if (!pool->faults().empty()) {
      throw Error(pool->faults().front().error);
    }
    return pool;
  }

  // Waits for an event, at most `wait_s`, and handles all. Returns whether the script still needs
  // it.
  bool serve(double wait_s) {
    std::vector<pollfd> descriptors = table_.descriptors();
    for (const int fd : {script_end_.get(), socket_.get(), connection_.get(), status_.fd()}) {
      descriptors.push_back({fd, POLLIN, 0});
    }
    await_descriptors(descriptors, wait_s);
    if (socket_.open()) {
      connection_ = accept_locally(socket_, script_);
    }
    if (connection_.open()) {
      socket_.close();
    }
    while (!is_dismissed_) {
      const std::optional<Document> message = receive_message(connection_);
      if (!message) {
        break;
      }
      is_dismissed_ = message->root.kind == Value::Kind::kNull;
      if (!is_dismissed_) {
        obey(Reader(*message));
      }
    }
    if (is_dismissed_ || !is_script_running()) {
      return false;
    }
    table_.watch();
    inform_user();
    return true;
  }

  std::vector<AbsentHost> absent_hosts() const {
    return starter_ ? starter_->absent_hosts(table_) : std::vector<AbsentHost>();
  }

  void inform_user() {
    progress_.print_notice(table_);
    status_.answer([this] { return progress_.status(table_, absent_hosts()); });
  }

  void obey(Reader message) {
    const std::string command = message.text("do");
    if (command == "join") {
      limits_.usual_s = message.number("timeout_s", kDefaultTimeoutS);
      limits_.only_copy_s =
          message.number("timeout_s", may_restart_ ? kDefaultTimeoutS : kLongPatienceS);
      wants_workers_ = true;
    } else if (command == "watch") {
      Pipe losses = make_pipe();
      set_nonblocking(losses.write);
      Value answer = Value::map();
      answer.set("losses", Value::of(true));
      send_message(connection_, answer, losses.read.get());
      losses_ = std::move(losses);
    } else if (command == "lost") {
      table_.drop(message.integers("workers"));
    } else if (command == "only_copies") {
      table_.note_only_copies(message.integers("workers"));
    } else if (command == "phase") {
      progress_.set_phase(message.text("phase"), message.boolean("is_shown"));
    } else if (const Value* steps = message.raw("steps")) {
      progress_.set_steps(*steps);
    }
  }

  void admit_workers() {
    listener_ = {};
    AdmittedWorkers admitted = table_.admit(has_admitted_, limits_);
    const bool expects_more = !absent_hosts().empty();
    admitted.names.insert(admitted.names.begin(), table_.script_host());
    Value place = Value::map();
    place.set("address", Value::of(admitted.address));
    place.set("port", Value::of(admitted.listener.local_port()));
    place.set("secret", Value::of(table_.secret()));
    place.set("workers", value_list(admitted.ids));
    place.set("names", value_list(admitted.names));
    place.set("devices",
              value_list(starter_ ? starter_->script().devices : std::vector<std::string>()));
    place.set("patience_s", Value::of(limits_.only_copy_s));
    place.set("expects_more", Value::of(expects_more));
    send_message(connection_, place, admitted.listener.fd());
    if (!admitted.ids.empty()) {
      listener_ = std::move(admitted.listener);
    } else if (!has_admitted_ && !expects_more) {
      starter_.reset();  // such a script trains as it does without hosts
    }
    has_admitted_ = true;
    wants_workers_ = false;
  }

  // Ends the script's wait for workers of which one has failed. Returns whether it was waiting.
  bool end_join(const Error& error) {
    if (!is_joining()) {
      return false;
    }
    send_message(connection_, to_value(error));
    ::shutdown(listener_.fd(), SHUT_RDWR);
    return true;
  }

  void note_loss(const WorkerRecord& worker) {
    const std::string line = fmt::format("{}\n", worker.id);
    std::ignore = ::write(losses_.write.get(), line.data(), line.size());
    if (starter_) {
      starter_->note_loss(worker);
    }
  }

  void start_missing() {
    std::shared_ptr<WorkerPool> pool;
    try {
      pool = starter_->start_missing(table_, [this] { return serve(0) && !wants_workers_; });
    } catch (const std::exception& failure) {  // the running workers would end with this process
      print_launcher_line(fmt::format("no further workers will be started: {}", failure.what()));
      starter_.reset();
    }
    if (pool == nullptr) {
      return;
    }
    for (const std::string& note : pool->standby()->notes()) {
      print_launcher_line(note);
    }
    table_.add(pool);
    if (has_admitted_) {
      Value offer = Value::map();
      offer.set("offer", Value::of(true));
      send_message(connection_, offer);
    }
  }

  const pid_t script_;
  const bool may_restart_;
  const Descriptor script_end_;
  Descriptor socket_;      // until the script connects
  Descriptor connection_;  // from then on
  Pipe losses_;            // its read end stays open too, so that no write raises SIGPIPE
  const StatusServer status_;
  ScriptProgress progress_;
  std::optional<WorkerStarter> starter_;  // none under another launcher
  WorkerTable table_;
  SilenceLimits limits_;
  TcpSocket listener_;  // of the script's last rendezvous
  bool has_had_workers_ = false;
  bool wants_workers_ = false;
  bool has_admitted_ = false;
  bool is_dismissed_ = false;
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

}  // namespace millrace
