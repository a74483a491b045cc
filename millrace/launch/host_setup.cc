#include "millrace/launch/host_setup.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/utsname.h>
#include <unistd.h>

#include <algorithm>
#include <deque>
#include <set>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/launch/environment.h"
#include "millrace/launch/host_scripts.h"
#include "millrace/launch/remote_shell.h"

namespace millrace {
namespace {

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
  const std::string libc = host.value("libc");  // such as "glibc 2.36"
  const std::optional<DottedVersion> version =
      parse_dotted_version(libc.substr(libc.find(' ') + 1));
  const DottedVersion oldest = worker.oldest_glibc();
  if (version && *version >= oldest) {
    return "";
  }
  return fmt::format("it has {}, and the worker needs glibc {}.{}",
                     version ? libc : "no GNU C library", oldest.major, oldest.minor);
}

}  // namespace

// One host's steps. Each but the summing is one ssh command.
class HostSetup {
 public:
  HostSetup(WorkerPlan plan, PlannedProcess process, bool is_quiet, OwnWorker& own)
      : plan_(std::move(plan)),
        process_(std::move(process)),
        is_quiet_(is_quiet),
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
        check_deadline();
      }
    } catch (const Error& error) {
      result_.fault = error;
      step_ = Step::kDone;
    }
    if (step_ == Step::kDone) {
      return result_;
    }
    if (monotonic_s() - noticed_s_ > kNoticeS && !(is_quiet_ && step_ == Step::kProbing)) {
      say(activity());
    }
    return std::nullopt;
  }

 private:
  enum class Step { kProbing, kSumming, kChecking, kSending, kDone };

  WorkerFiles& worker() {
    return own_.files.try_emplace(has_gpu_, own_program(), has_gpu_).first->second;
  }

  void say(const std::string& line) {
    print_launcher_line(line);
    noticed_s_ = monotonic_s();
  }

  int64_t offset() const { return file_.open() ? ::lseek(file_.get(), 0, SEEK_CUR) : 0; }

  std::string activity() const {
    if (step_ == Step::kSending) {
      return fmt::format("copying the worker to {}: {} of {}", process_.host,
                         format_bytes(static_cast<double>(sent_bytes_ + offset())),
                         format_bytes(static_cast<double>(missing_bytes_)));
    }
    if (step_ == Step::kProbing && command_ != nullptr &&
        HostFacts(command_->lines()).values.empty()) {
      return fmt::format("waiting for ssh to log in to {}; giving up at {:g} s", process_.host,
                         plan_.login_s);
    }
    return fmt::format("checking the worker on {}", process_.host);
  }

  void run(const Words& words) {
    const bool is_sending = step_ == Step::kSending;  // then the input is the file
    const Pipe variables = variables_input(forwarded_variables(plan_.variables));
    command_ = std::make_unique<CapturedCommand>(
        remote_shell_argv(
            plan_.remote_shell, process_.host,
            "exec " + shell_command(is_sending ? words : with_input_variables(words))),
        Words(), is_sending ? file_.get() : variables.read.get());
    progress_s_ = monotonic_s();
  }

  void start_step() {
    const std::string cache = host_.value("cache");
    if (step_ == Step::kProbing) {
      run(probe_command(process_.program.empty() && process_.may_copy ? installed_program()
                                                                      : Words()));
    } else if (step_ == Step::kSending) {
      // ssh shares this descriptor's offset, which shows the progress.
      file_ = Descriptor(::open(missing_.front().path.c_str(), O_RDONLY | O_CLOEXEC));
      run(receive_file_command(cache, missing_.front()));
    } else if (!worker().add_checksum(own_.sha256)) {
      step_ = Step::kChecking;
      run(check_copy_command(cache, worker(), worker().checksum_of_all(own_.sha256)));
    }
  }

  void check_deadline() {
    if (const int64_t now = offset(); std::exchange(last_offset_, now) != now) {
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
    file_.close();
    if (facts.values.empty()) {
      throw login_error(plan_.remote_shell, process_.host, facts.last_other_line, std::nullopt);
    }
    if (step_ == Step::kProbing) {
      finish_probing(facts);
    } else if (!ended->has_succeeded()) {
      throw copy_failure(facts.last_other_line);
    } else if (step_ == Step::kChecking) {
      finish_checking(facts);
    } else {
      finish_sending();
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
    if (const std::string reason = why_incompatible(facts, worker()); reason.empty()) {
      step_ = Step::kSumming;
    } else if (facts.value("status") == kNotFound) {  // otherwise starting it shows what is wrong
      throw Error(ErrorCode::kUnsupported,
                  fmt::format("Millrace was not found on {}, and cannot be copied there: {}; {}",
                              process_.host, reason, install_remedy(process_.host)));
    }
  }

  void finish_checking(const HostFacts& facts) {
    if (facts.values.contains("missing")) {
      begin_sending(facts.values.at("missing"));
    } else if (!has_gpu_ && can_use_gpu(facts.value("cuda"))) {
      has_gpu_ = true;
      step_ = Step::kSumming;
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
      say(fmt::format(
          "{} has a GPU, but computes on its CPU: {}", process_.host,
          needed == 0
              ? "this machine's PyTorch has no CUDA; install a CUDA build here"
              : fmt::format("its driver supports CUDA {}, and PyTorch needs {}; update the driver",
                            driver, needed)));
    }
    return needed > 0 && supported->major >= needed;
  }

  void begin_sending(const std::set<std::string>& names) {
    sent_bytes_ = missing_bytes_ = 0;
    for (const WorkerFile& file : worker().files()) {
      if (names.contains(file.name) && sent_names_.insert(file.name).second) {
        missing_.push_back(file);
        missing_bytes_ += file.bytes;
      }
    }
    if (missing_.empty()) {
      throw copy_failure(*names.begin() + " does not stay there");
    }
    say(fmt::format(
        "{}, so {} of the worker's files are copied into its cache, {}",
        has_gpu_ ? process_.host + " has a GPU" : process_.host + " has no matching Millrace",
        format_bytes(static_cast<double>(missing_bytes_)), host_.value("cache")));
    step_ = Step::kSending;
  }

  void finish_sending() {
    sent_bytes_ += missing_.front().bytes;
    missing_.pop_front();
    if (missing_.empty()) {
      say(activity());
      step_ = Step::kSumming;
    }
  }

  Error copy_failure(const std::string& line) const {
    return {ErrorCode::kUnsupported,
            fmt::format("cannot set up a worker in {} on {}{}; set MILLRACE_CACHE there to another "
                        "folder, or {}",
                        host_.value("cache"), process_.host, in_parentheses(line),
                        install_remedy(process_.host))};
  }

  const WorkerPlan plan_;
  const PlannedProcess process_;
  const bool is_quiet_;
  OwnWorker& own_;
  SetUpHost result_;
  Step step_ = Step::kProbing;
  std::unique_ptr<CapturedCommand> command_;  // of this step, once it has started
  HostFacts host_;                            // from the probe
  bool has_gpu_ = false;
  std::deque<WorkerFile> missing_;
  std::set<std::string> sent_names_;
  Descriptor file_;  // the first missing one, while it is sent
  int64_t missing_bytes_ = 0;
  int64_t sent_bytes_ = 0;  // of whole files
  int64_t last_offset_ = 0;
  double progress_s_ = 0;
  double noticed_s_ = monotonic_s();
};

std::string install_remedy(const std::string& host) {
  return fmt::format(
      "install Millrace {} there, at the same path as here or in the PATH of ssh commands, or "
      "write "
      "`{} program=PATH` with the path of its `millrace`",
      MILLRACE_VERSION, host);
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

void HostSetups::begin(const WorkerPlan& plan, const PlannedProcess& process, bool is_quiet) {
  if (process.is_remote && !has_begun(process.host)) {
    setups_[process.host] = std::make_unique<HostSetup>(plan, process, is_quiet, own_);
  }
}

std::vector<SetUpHost> HostSetups::advance() {
  std::vector<SetUpHost> done;
  for (const auto& [host, setup] : setups_) {
    if (std::optional<SetUpHost> result = setup->advance()) {
      done.push_back(std::move(*result));
    }
  }
  for (const SetUpHost& each : done) {
    setups_.erase(each.host);
  }
  return done;
}

void HostSetups::complete(WorkerPlan& plan, const std::function<void()>& on_wait,
                          const std::function<void(const SetUpHost&)>& on_fault) {
  constexpr int kLookMs = 10;
  for (const PlannedProcess& process : plan.processes) {
    begin(plan, process, /*is_quiet=*/false);
  }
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
