#include "millrace/comm/launch/host_setup.h"

#include <fmt/format.h>
#include <poll.h>
#include <sys/utsname.h>

#include <algorithm>
#include <set>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/counted.h"
#include "millrace/base/port_range.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/command_input.h"
#include "millrace/comm/launch/host_scripts.h"
#include "millrace/comm/launch/remote_shell.h"

namespace millrace {
namespace {

constexpr DottedVersion kWheelGlibc = {2, 28};
constexpr const char* kWheelRemedy =
    "use a wheel from scripts/build_wheel.sh here, whose worker runs on older systems";

// Nothing without a GNU C library.
std::optional<DottedVersion> glibc_of(const HostFacts& host) {
  const std::string libc = host.value("libc");  // such as "glibc 2.36"
  return parse_dotted_version(libc.substr(libc.find(' ') + 1));
}

std::string own_system() {
  utsname names{};
  ::uname(&names);
  return fmt::format("{} {}", static_cast<const char*>(names.sysname),
                     static_cast<const char*>(names.machine));
}

// Returns why the host cannot run these files, or nothing.
std::string why_incompatible(const HostFacts& host, const WorkerFiles& worker) {
  if (host.value("system") != own_system()) {
    return fmt::format("it runs {}, and this machine {}", host.value("system"), own_system());
  }
  const std::optional<DottedVersion> version = glibc_of(host);
  const DottedVersion oldest = worker.oldest_glibc();
  if (version && *version >= oldest) {
    return "";
  }
  return fmt::format("it has {}, and the worker needs glibc {}.{}",
                     version ? host.value("libc") : "no GNU C library", oldest.major, oldest.minor);
}

}  // namespace

// One host's steps. The probe is one login, and so is each of the copies without and with CUDA.
class HostSetup {
 public:
  HostSetup(WorkerPlan plan, PlannedProcess process, bool is_late, OwnWorker& own)
      : plan_(std::move(plan)),
        process_(std::move(process)),
        is_late_(is_late),
        own_(own),
        result_{process_.host} {}

  // Returns the result once there is one.
  std::optional<SetUpHost> advance() {
    try {
      if (command_ == nullptr) {
        start_step();
      } else if (command_->has_ended()) {
        finish_step();
      } else {
        if (step_ == Step::kCopying) {
          answer_requests();
        }
        check_deadline();
      }
    } catch (const Error& error) {
      result_.fault = error;
      step_ = Step::kDone;
    }
    return step_ == Step::kDone ? std::optional(result_) : std::nullopt;
  }

  bool is_quiet() const { return is_late_ && step_ == Step::kProbing; }

  std::string activity() const {
    if (!wanted_.empty()) {
      return fmt::format("copying the worker to {}: {} of {}", process_.host,
                         format_bytes(static_cast<double>(input_->sent_bytes())),
                         format_bytes(static_cast<double>(missing_bytes_)));
    }
    if (command_ != nullptr && HostFacts(command_->lines()).values.empty()) {
      return fmt::format("waiting for ssh to log in to {}; giving up at {:g} s", process_.host,
                         plan_.login_s);
    }
    return fmt::format("checking the worker on {}", process_.host);
  }

 private:
  enum class Step { kProbing, kCopying, kDone };

  WorkerFiles& worker() {
    return own_.files.try_emplace(variant_, own_program(), variant_).first->second;
  }

  void run(const Words& words) {
    input_ = std::make_unique<CommandInput>(variables_input(plan_.variables_of(process_)));
    command_ = std::make_unique<CapturedCommand>(
        remote_shell_argv(plan_.remote_shell, process_.host,
                          "exec " + shell_command(with_input_variables(words))),
        Words(), input_->fd());
    progress_s_ = monotonic_s();
  }

  void start_step() {
    if (step_ == Step::kProbing) {
      run(probe_command(process_.program.empty() && process_.may_copy ? installed_program()
                                                                      : Words()));
      input_->close();
    } else if (!worker().add_checksum(own_.sha256)) {
      run(copy_command(host_.value("cache"), worker(), worker().checksum_of_all(own_.sha256)));
    }
  }

  void answer_requests() {
    const HostFacts facts(command_->lines());
    if (facts.values.contains("asks") && !std::exchange(has_answered_, true)) {
      input_->send_line(route_line());
    }
    const std::set<std::string> names = facts.all("wants");
    for (const WorkerFile& file : worker().files()) {
      if (names.contains(file.name) && wanted_.insert(file.name).second) {
        if (wanted_.size() == 1) {
          begin_sending(facts.all("missing"));
        }
        input_->send_file(file.path, file.bytes);
      }
    }
  }

  // The port and the addresses at which a worker would look for the script's host.
  std::string route_line() {
    if (is_late_ && (plan_.port != 0 || allowed_ports())) {
      return "";  // the running script may need that port at any moment
    }
    if (trial_port_ = own_.trial_port.lock(); trial_port_ == nullptr) {
      own_.trial_port = trial_port_ = std::make_shared<TrialPort>(own_.listen(plan_.port));
    }
    WorkerPlan alone = plan_;
    alone.processes = {process_};
    result_.apply_to(alone);
    Words addresses;
    for (const std::string& each : {interface_in_use(alone), result_.ssh_client, plan_.address}) {
      if (!each.empty() && std::ranges::count(addresses, each) == 0) {
        addresses.push_back(each);
      }
    }
    return fmt::format("{} {}", trial_port_->number, join(addresses, " "));
  }

  void check_deadline() {
    if (const int64_t now = input_->sent_bytes(); std::exchange(sent_bytes_, now) != now) {
      progress_s_ = monotonic_s();
    }
    const double waited_s = monotonic_s() - progress_s_;
    if (waited_s > plan_.login_s && HostFacts(command_->lines()).values.empty()) {
      throw login_error(plan_.remote_shell, process_.host, "", plan_.login_s);
    }
    if (waited_s > plan_.start_s) {
      throw Error(ErrorCode::kTimeout,
                  fmt::format("{}: no progress for {:g} s; if the host is slow, raise {}",
                              activity(), plan_.start_s, kJoinTimeoutVariable));
    }
  }

  void finish_step() {
    const std::unique_ptr<CapturedCommand> ended = std::move(command_);
    const HostFacts facts(ended->lines());
    if (facts.values.empty()) {
      throw login_error(plan_.remote_shell, process_.host, facts.last_other_line, std::nullopt);
    }
    if (step_ == Step::kProbing) {
      finish_probing(facts);
    } else if (ended->has_succeeded()) {
      finish_copying(facts);
    } else {
      throw copy_failure(facts);
    }
  }

  void finish_probing(const HostFacts& facts) {
    constexpr const char* kNotFound = "127";
    host_ = facts;
    result_.ssh_client = facts.value("client");
    step_ = Step::kDone;
    if (facts.value("status").empty() || facts.value("worker") == own_.identity) {
      return;
    }
    variant_.uses_host_runtime = !why_incompatible(facts, worker()).empty();
    if (const std::string reason = why_incompatible(facts, worker()); reason.empty()) {
      step_ = Step::kCopying;
    } else if (facts.value("status") == kNotFound) {  // otherwise starting it shows what is wrong
      const bool fits_wheel =
          facts.value("system") == own_system() && glibc_of(facts) >= kWheelGlibc;
      throw Error(
          ErrorCode::kUnsupported,
          fmt::format("Millrace was not found on {}, and cannot be copied there: {}; {}{}",
                      process_.host, reason, fits_wheel ? fmt::format("{}, or ", kWheelRemedy) : "",
                      install_remedy(process_.host)));
    }
  }

  void finish_copying(const HostFacts& facts) {
    if (!wanted_.empty()) {
      print_launcher_line(activity());
    }
    wanted_.clear();
    has_answered_ = false;
    if (!variant_.has_gpu && can_use_gpu(facts.value("cuda"))) {
      variant_.has_gpu = true;
    } else {
      result_.copied_worker =
          copied_program(host_.value("cache"), worker(), worker().checksum_of_all(own_.sha256));
      step_ = Step::kDone;
    }
  }

  // `driver` is the newest CUDA that the host's driver supports, or empty without a GPU.
  bool can_use_gpu(const std::string& driver) {
    const std::optional<DottedVersion> supported = parse_dotted_version(driver);
    if (!supported || process_.devices == Words{"cpu"}) {
      return false;
    }
    const int needed = worker().cuda_version();
    if (needed == 0 || supported->major < needed) {
      print_launcher_line(fmt::format(
          "{} has a GPU, but computes on its CPU: {}", process_.host,
          needed == 0
              ? "this machine's PyTorch has no CUDA; install a CUDA build here"
              : fmt::format("its driver supports CUDA {}, and PyTorch needs {}; update the driver",
                            driver, needed)));
    }
    return needed > 0 && supported->major >= needed;
  }

  void begin_sending(const std::set<std::string>& names) {
    trial_port_.reset();
    missing_bytes_ = 0;
    for (const WorkerFile& file : worker().files()) {
      missing_bytes_ += names.contains(file.name) ? file.bytes : 0;
    }
    print_launcher_line(
        fmt::format("{} has {}, so {} of the worker's files are copied into its cache, {}",
                    process_.host, variant_.has_gpu ? "a GPU" : "no matching Millrace",
                    format_bytes(static_cast<double>(missing_bytes_)), host_.value("cache")));
  }

  Error copy_failure(const HostFacts& facts) const {
    if (facts.values.contains("route") && trial_port_ != nullptr) {
      const std::set<std::string> failures = facts.all("unreachable");
      return {
          ErrorCode::kTimeout,
          fmt::format("cannot set up a worker on {}: {}", process_.host,
                      no_route_message(trial_port_->number, {failures.begin(), failures.end()}))};
    }
    const std::string& line = facts.last_other_line;
    const bool is_too_old = variant_.uses_host_runtime && names_runtime_library(line);
    return {ErrorCode::kUnsupported,
            fmt::format("cannot set up a worker in {} on {}{}; {}, or {}", host_.value("cache"),
                        process_.host, in_parentheses(line),
                        is_too_old ? kWheelRemedy : cache_remedy(process_),
                        install_remedy(process_.host))};
  }

  const WorkerPlan plan_;  // without its processes
  const PlannedProcess process_;
  const bool is_late_;
  OwnWorker& own_;
  SetUpHost result_;
  Step step_ = Step::kProbing;
  HostFacts host_;  // from the probe
  WorkerVariant variant_;
  // These belong to the step's command, once it has started.
  std::unique_ptr<CapturedCommand> command_;
  std::unique_ptr<CommandInput> input_;
  bool has_answered_ = false;
  std::shared_ptr<const TrialPort> trial_port_;
  std::set<std::string> wanted_;  // the names of files
  int64_t missing_bytes_ = 0;
  int64_t sent_bytes_ = 0;
  double progress_s_ = 0;
};

std::string install_remedy(const std::string& host) {
  return fmt::format(
      "install Millrace {} there, at the same path as here or in the PATH of ssh commands, or "
      "write "
      "`{} program=PATH` with the path of its `millrace`",
      MILLRACE_VERSION, host);
}

std::string cache_remedy(const PlannedProcess& process) {
  return process.is_remote ? fmt::format("write `{} cache=PATH` with another folder", process.host)
                           : "set MILLRACE_CACHE to another folder";
}

void SetUpHost::apply_to(WorkerPlan& plan) const {
  for (PlannedProcess& process : plan.processes) {
    if (process.is_remote && process.host == host) {
      process.copied_worker = copied_worker;
      process.ssh_client = ssh_client;
    }
  }
}

HostSetups::HostSetups(OwnWorker own) : own_(std::move(own)) {}
HostSetups::~HostSetups() = default;

void HostSetups::begin(WorkerPlan plan, bool is_late) {
  for (const PlannedProcess& process : std::exchange(plan.processes, {})) {
    if (process.is_remote && !setups_.contains(process.host)) {
      setups_[process.host] = std::make_unique<HostSetup>(plan, process, is_late, own_);
      queue_.push_back(process.host);
    }
  }
}

std::vector<SetUpHost> HostSetups::advance() {
  constexpr std::size_t kMostAtOnce = 32;
  std::vector<SetUpHost> done;
  for (std::size_t i = 0; i < std::min(queue_.size(), kMostAtOnce); ++i) {
    if (std::optional<SetUpHost> result = setups_.at(queue_[i])->advance()) {
      done.push_back(std::move(*result));
    }
  }
  for (const SetUpHost& each : done) {
    setups_.erase(each.host);
    std::erase(queue_, each.host);
  }
  print_notice();
  return done;
}

// Says what the host that has waited longest is doing, and counts the others.
void HostSetups::print_notice() {
  const auto shown = std::ranges::find_if(
      queue_, [this](const std::string& host) { return !setups_.at(host)->is_quiet(); });
  if (shown == queue_.end()) {
    noticed_s_ = monotonic_s();
  } else if (monotonic_s() - noticed_s_ > kNoticeS) {
    const int64_t others = std::ssize(queue_) - 1;
    print_launcher_line(
        setups_.at(*shown)->activity() +
        (others > 0 ? fmt::format(" ({} to set up)", counted(others, "more host")) : ""));
    noticed_s_ = monotonic_s();
  }
}

void HostSetups::complete(WorkerPlan& plan, const std::function<void()>& on_wait,
                          const std::function<void(const SetUpHost&)>& on_fault) {
  constexpr int kLookMs = 10;
  begin(plan, /*is_late=*/false);
  noticed_s_ = monotonic_s();
  while (is_busy()) {
    for (const SetUpHost& each : advance()) {
      each.apply_to(plan);
      if (each.fault) {
        on_fault(each);
      }
    }
    on_wait();
    ::poll(nullptr, 0, kLookMs);
  }
}

}  // namespace millrace
