#include "millrace/hosts/supervisor/standby.h"

#include <fmt/format.h>
#include <torch/version.h>

#include <algorithm>
#include <cstdlib>
#include <limits>
#include <set>
#include <utility>

#include "millrace/base/cache_folder.h"
#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/base/cuda.h"
#include "millrace/base/error_text.h"
#include "millrace/base/free_memory.h"
#include "millrace/base/host_name.h"
#include "millrace/base/port_range.h"
#include "millrace/base/value_list.h"
#include "millrace/comm/engines.h"
#include "millrace/comm/launch/plan_workers.h"
#include "millrace/core/timeout.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace {
namespace {

// Without a heartbeat for this long, a worker in standby counts as lost.
constexpr double kStandbySilenceS = 120;
// A worker waits so much longer than the script, because TCP may retry late after an outage. The
// supervisor keeps answering while the script is paused.
constexpr double kWorkerMarginS = 60;
constexpr double kConnectionCheckS = 8;

// The processes talk through process 0's key-value store.
void put_key(ControlPlane& control, const std::string& key, const std::string& value) {
  control.request(0, {"set", key, value}, kStandbySilenceS);
}

// Waits for as long as process 0 sends heartbeats. Throws kPeerLost.
std::string get_key(ControlPlane& control, const std::string& key) {
  constexpr double kRenewS = 3600;
  while (true) {
    try {
      return control.request(0, {"get", key}, kRenewS);
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kTimeout) {
        throw;
      }
    }
  }
}

std::string key_of(const std::string& kind, int process) {
  return fmt::format("{} {}", kind, process);
}

std::shared_ptr<ControlPlane> meet_for_standby(WorldPlace place, std::function<void()> on_wait) {
  RendezvousOptions options;
  const char* interfaces = std::getenv("GLOO_SOCKET_IFNAME");
  options.interfaces = interfaces == nullptr ? "" : interfaces;
  options.several_hosts = !is_on_one_host(place);
  options.on_wait = std::move(on_wait);
  if (place.started_by != "millrace") {  // which watches its processes
    options.on_delay = [](const std::string& line) {
      print_launcher_line(fmt::format(
          "{}; every process must be started with the same MASTER_ADDR, MASTER_PORT and {}, and a "
          "firewall must allow that port",
          line, kPortsVariable));
    };
  }
  place.store_host = script_address(place);
  if (place.join_timeout_s == 0) {
    place.join_timeout_s = kClusterJoinTimeoutS;
  }
  return meet_processes(place, options, std::min(place.join_timeout_s, kStandbySilenceS));
}

HostReport own_report(const TcpSocket& listener) {
  HostReport report;
  report.millrace = MILLRACE_VERSION;
  report.pytorch = fmt::format("{}.{}", TORCH_VERSION_MAJOR, TORCH_VERSION_MINOR);
  report.machine = machine_id() + " " + own_host_name();
  report.address = listener.local_address();
  report.port = listener.local_port();
  report.cores = num_usable_cores();
  report.free_memory_bytes = free_memory_bytes();
  for (const Gpu& gpu : cuda_driver().gpus) {
    report.gpus.push_back(gpu.name);
  }
  report.cache = default_cache_dir();
  report.free_cache_bytes = static_cast<double>(writable_bytes(report.cache));
  return report;
}

HostReport read_host_report(Reader reader) {
  return {.millrace = reader.text("millrace"),
          .pytorch = reader.text("pytorch"),
          .machine = reader.text("machine", ""),
          .address = reader.text("address"),
          .port = static_cast<int>(reader.integer("port")),
          .cores = static_cast<int>(reader.integer("cores")),
          .free_memory_bytes = reader.number("free_memory_bytes"),
          .gpus = reader.texts("gpus"),
          .cache = reader.text("cache"),
          .free_cache_bytes = reader.number("free_cache_bytes")};
}

// Returns why a process cannot reach `peer`, or nothing.
std::string why_unreachable(const HostReport& own, const HostReport& peer) {
  std::string problem;
  const bool has_same_address = peer.address == own.address;
  if (has_same_address && peer.machine == own.machine) {
    return "";
  }
  // With equal ports too, it would connect to itself.
  if ((!has_same_address || peer.port != own.port) &&
      TcpSocket::connect(peer.address, peer.port, kConnectionCheckS, problem).is_open()) {
    return "";
  }
  return has_same_address ? "both hosts have that address" : problem;
}

// Connects to the processes of other hosts. Returns the first that failed, and why, as JSON.
std::string try_connections(const std::vector<HostReport>& reports, int process) {
  Value result = Value::map();
  for (int other = 0; other < std::ssize(reports); ++other) {
    if (const std::string problem = why_unreachable(reports.at(process), reports[other]);
        !problem.empty()) {
      result.set("process", Value::of(other));
      result.set("problem", Value::of(problem));
      break;
    }
  }
  return to_json(result, -1);
}

Error silent_host_error(const WorldPlace& place) {
  return {ErrorCode::kPeerLost,
          fmt::format("the script's host, {}, has stopped answering", place.store_host)};
}

}  // namespace

Value to_value(const HostReport& report) {
  Value value = Value::map();
  value.set("millrace", Value::of(report.millrace));
  value.set("pytorch", Value::of(report.pytorch));
  value.set("machine", Value::of(report.machine));
  value.set("address", Value::of(report.address));
  value.set("port", Value::of(report.port));
  value.set("cores", Value::of(report.cores));
  value.set("free_memory_bytes", Value::of(report.free_memory_bytes));
  value.set("gpus", value_list(report.gpus));
  value.set("cache", Value::of(report.cache));
  value.set("free_cache_bytes", Value::of(report.free_cache_bytes));
  return value;
}

bool is_on_one_host(const WorldPlace& place) {
  return runs_on_one_host(place, std::getenv).value_or(is_loopback(place.store_host));
}

std::string script_address(const WorldPlace& place) {
  return is_on_one_host(place) && !is_loopback(place.store_host) ? "127.0.0.1" : place.store_host;
}

StandbyServer::StandbyServer(const WorldPlace& place, std::vector<std::string> names,
                             std::function<void()> on_wait)
    : names_(std::move(names)),
      on_wait_(std::move(on_wait)),
      control_(meet_for_standby(place, on_wait_)) {
  if (names_.empty()) {
    names_ = control_->generation().hosts;
  }
  control_->listen([this](const ControlEvent& event) {
    if (event.kind == ControlEvent::Kind::kLeft || event.kind == ControlEvent::Kind::kSilent) {
      const std::lock_guard lock(mutex_);
      lost_.emplace(event.process, event.kind);
    }
  });
  const TcpSocket listener = TcpSocket::listen(control_->address(), 0);
  reports_.push_back(own_report(listener));
  for (int process = 1; process < place.num_processes; ++process) {
    const Document report = parse_json(await_key("report", process), names_.at(process));
    reports_.push_back(read_host_report(Reader(report)));
  }
  check_versions();
  check_connections();
  constexpr std::size_t kMaxVerdictBytes = 4096;
  put_key(*control_, "verdict",
          faults_.empty() ? "" : to_text(faults_.front().error, kMaxVerdictBytes));
}

StandbyServer::~StandbyServer() { control_->flush(1); }

bool StandbyServer::is_lost(int process) const {
  const std::lock_guard lock(mutex_);
  return lost_.contains(process);
}

bool StandbyServer::has_fallen_silent(int process) const {
  const std::lock_guard lock(mutex_);
  return lost_.contains(process) && lost_.at(process) == ControlEvent::Kind::kSilent;
}

std::string StandbyServer::await_key(const std::string& kind, int process) {
  constexpr int kLookMs = 5;
  const std::string key = key_of(kind, process);
  const double deadline_s = monotonic_s() + kStandbySilenceS;
  while (control_->request(0, {"check", key}, kStandbySilenceS) != "1") {
    const bool has_left = is_lost(process);
    ::poll(nullptr, 0, has_left ? 100 * kLookMs : kLookMs);  // its launcher may soon know why
    on_wait_();
    if (has_left || monotonic_s() > deadline_s) {
      throw Error(ErrorCode::kPeerLost,
                  fmt::format("the worker on {} (process {}) was lost while it started; see its "
                              "output for the cause",
                              names_.at(process), process));
    }
  }
  return get_key(*control_, key);
}

void StandbyServer::check_versions() {
  const HostReport& own = reports_.front();
  for (int process = 1; process < std::ssize(reports_); ++process) {
    const HostReport& other = reports_[process];
    if (other.millrace != own.millrace || other.pytorch != own.pytorch) {
      faults_.push_back(
          {process,
           Error(ErrorCode::kUnsupported,
                 fmt::format("{} has Millrace {} for PyTorch {}, but {} has Millrace {} for "
                             "PyTorch {}; install the same versions on both",
                             names_[process], other.millrace, other.pytorch, names_.front(),
                             own.millrace, own.pytorch))});
    }
  }
}

// Gloo chooses by their addresses which of two processes connects, so both directions must work.
void StandbyServer::check_connections() {
  Value all = Value::map();
  all.set("hosts", value_list(reports_, [](const HostReport& each) { return to_value(each); }));
  put_key(*control_, "reports", to_json(all, -1));
  put_key(*control_, key_of("connections", 0), try_connections(reports_, 0));
  for (int process = 0; process < std::ssize(reports_); ++process) {
    const Document result = parse_json(await_key("connections", process), names_[process]);
    if (Reader failed(result); failed.has("process")) {
      const auto other = static_cast<int>(failed.integer("process"));
      const HostReport& peer = reports_.at(other);
      const std::string remedy =
          peer.address == reports_[process].address ? "" : firewall_remedy() + ", or ";
      faults_.push_back({other == 0 ? process : other,
                         Error(ErrorCode::kTimeout,
                               fmt::format("{} cannot reach {} at {}, port {} ({}); {}choose "
                                           "another network with GLOO_SOCKET_IFNAME",
                                           names_[process], names_[other], peer.address, peer.port,
                                           failed.text("problem"), remedy))});
    }
  }
}

std::vector<std::string> StandbyServer::notes() const {
  std::vector<std::string> notes;
  std::set<std::string> seen;
  for (std::size_t process = 0; process < reports_.size(); ++process) {
    const auto first = std::ranges::find(reports_, reports_[process].machine, &HostReport::machine);
    const std::string& first_name = names_.at(first - reports_.begin());
    if (seen.insert(names_[process]).second && first_name != names_[process]) {
      notes.push_back(
          fmt::format("{} and {} are the same machine, so they share its cores and memory; "
                      "list it once",
                      first_name, names_[process]));
    }
  }
  return notes;
}

void StandbyServer::admit(const StandbyAdmission& admission) {
  for (const int member : admission.members) {
    control_->set_patience(member, std::numeric_limits<double>::infinity());
  }
  Value start = Value::map();
  start.set("members", value_list(admission.members));
  start.set("first_process", Value::of(admission.first_process));
  start.set("num_processes", Value::of(admission.num_processes));
  start.set("port", Value::of(admission.port));
  start.set("are_newcomers", Value::of(admission.are_newcomers));
  start.set("patience_s", Value::of(admission.patience_s));
  put_key(*control_, "start", to_json(start, -1));
}

StandbyClient::StandbyClient(const WorldPlace& place)
    : place_(place), control_(meet_for_standby(place, {})) {
  const TcpSocket listener = TcpSocket::listen(control_->address(), 0);
  put_key(*control_, key_of("report", place.process), to_json(to_value(own_report(listener)), -1));
  const Document all = parse_json(get_key(*control_, "reports"), "the hosts' reports");
  std::vector<HostReport> reports;
  for (const Reader& report : Reader(all).objects("hosts")) {
    reports.push_back(read_host_report(report));
  }
  put_key(*control_, key_of("connections", place.process), try_connections(reports, place.process));
  if (const std::string verdict = get_key(*control_, "verdict"); !verdict.empty()) {
    throw error_from_text(verdict);
  }
  control_->set_patience(0, kLongPatienceS + kWorkerMarginS);
}

std::optional<WorkerStart> StandbyClient::await_script() {
  std::string text;
  try {
    text = get_key(*control_, "start");
  } catch (const Error&) {
    const std::optional<ControlEvent> loss = control_->pending_loss();
    if (loss && loss->kind == ControlEvent::Kind::kSilent) {
      throw silent_host_error(place_);
    }
    return std::nullopt;
  }
  const Document document = parse_json(text, "the supervisor's message");
  Reader start(document);
  const std::vector<int64_t> members = start.integers("members");
  const auto own = std::ranges::find(members, place_.process);
  if (own == members.end()) {
    return std::nullopt;
  }
  control_->set_patience(0,
                         std::max(start.number("patience_s"), kDefaultTimeoutS) + kWorkerMarginS);
  WorldPlace place =
      script_world_place(static_cast<int>(start.integer("num_processes")), script_address(place_),
                         static_cast<int>(start.integer("port")), place_.secret);
  place.process = static_cast<int>(start.integer("first_process") + (own - members.begin()));
  place.local_process = place_.local_process;
  return WorkerStart{place, start.boolean("are_newcomers")};
}

void StandbyClient::watch_supervisor(
    const std::function<void(const std::optional<Error>&)>& on_end) {
  control_->listen([on_end, silence = silent_host_error(place_)](const ControlEvent& event) {
    if (event.kind == ControlEvent::Kind::kLeft) {
      on_end(std::nullopt);
    } else if (event.kind == ControlEvent::Kind::kSilent) {
      on_end(silence);
    }
  });
}

}  // namespace millrace
