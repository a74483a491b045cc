// millrace doctor --self-test: runs the checks of verify/self_test.h, and starts the processes of
// those that need several.
#include "millrace/verify/self_test.h"

#include <fmt/format.h>

#include <algorithm>
#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <optional>

#include "millrace/base/counted.h"
#include "millrace/base/find_entry.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/core/device_name.h"
#include "millrace/launch/find_world.h"
#include "millrace/launch/launch.h"
#include "millrace/train/membership.h"

namespace millrace::cli {
namespace {

std::string self_test_device(const DoctorArgs& args) {
  std::string device = args.device.empty() ? "cuda" : args.device;
  if (!is_device_name(device)) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("--device: expected `cpu`, `cuda` or `cuda:N`, found {}", in_quotes(device)));
  }
  return device;
}

const SelfTestCheck& find_self_test(const std::string& name) {
  return find_entry(self_test_checks(), name, "a check for --check");
}

// The launcher reads its signals from a descriptor, so no other thread may accept them. Threads
// that CUDA starts while this lives inherit a mask that blocks them all.
class BlockedSignals {
 public:
  BlockedSignals() {
    sigset_t all;
    ::sigfillset(&all);
    ::pthread_sigmask(SIG_SETMASK, &all, &before_);
  }
  ~BlockedSignals() { ::pthread_sigmask(SIG_SETMASK, &before_, nullptr); }
  BlockedSignals(const BlockedSignals&) = delete;
  BlockedSignals& operator=(const BlockedSignals&) = delete;

 private:
  sigset_t before_{};
};

// In a process that launch_check() has started.
int join_check(const DoctorArgs& args, const WorldPlace& place) {
  if (args.check.empty() || find_self_test(args.check).processes != place.num_processes) {
    throw Error(ErrorCode::kInvalidArgument,
                "--self-test starts its own processes; run it without a launcher");
  }
  const SelfTestCheck& check = find_self_test(args.check);
  Membership membership(place);
  try {
    membership.join(check.processes, check.timeout_s, check.name);
    check.run(self_test_device(args), membership.world());
    if (const std::optional<Error> cause = membership.world()->first_cause()) {
      membership.interrupt(*cause);
    } else {
      membership.leave();
    }
    return 0;
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (membership.fail(error)) {
      return exit_status_of(error);
    }
    throw;
  }
}

std::string launch_check(const SelfTestCheck& check, const std::string& device) {
  LaunchPlan plan;
  plan.program = std::filesystem::canonical(kThisProgram).string();
  plan.argv = {"millrace", "doctor", "--self-test", "--device", device, "--check", check.name};
  plan.num_processes = check.processes;
  plan.engine = device == "cpu" ? "gloo" : "nccl";
  if (launch(plan) != 0) {
    throw Error(ErrorCode::kInterrupted, "interrupted");
  }
  return fmt::format("{} over {}", counted(check.processes, "process"), plan.engine);
}

struct CheckOutcome {
  std::string status;
  std::string detail;
};

CheckOutcome outcome_of(const SelfTestCheck& check, const std::string& device) {
  {
    const BlockedSignals blocked;
    if (const std::string reason = why_skipped(check, device); !reason.empty()) {
      return {"skipped", reason};
    }
  }
  try {
    return {"passed",
            check.processes > 1 ? launch_check(check, device) : check.run(device, nullptr)};
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (error.code() == ErrorCode::kInterrupted) {
      throw;
    }
    const std::string text = error.what();
    return {"failed", text.substr(0, text.find('\n'))};
  }
}

}  // namespace

int run_self_test(const DoctorArgs& args, Output& output) {
  if (const WorldPlace place = find_world({}, std::getenv); place.num_processes > 1) {
    return join_check(args, place);
  }
  const std::string device = self_test_device(args);
  std::vector<SelfTestCheck> checks =
      args.check.empty() ? self_test_checks() : std::vector{find_self_test(args.check)};
  // Processes are started before the other checks leave threads behind.
  std::stable_partition(checks.begin(), checks.end(),
                        [](const SelfTestCheck& check) { return check.processes > 1; });
  Value list = Value::list();
  std::map<std::string, int> counts;
  for (const SelfTestCheck& check : checks) {
    const CheckOutcome outcome = outcome_of(check, device);
    ++counts[outcome.status];
    output.text(fmt::format("{:8} {:24} {}\n", outcome.status, check.name, outcome.detail));
    Value item = Value::map();
    item.set("name", Value::of(check.name));
    item.set("status", Value::of(outcome.status));
    item.set("detail", Value::of(outcome.detail));
    list.push(std::move(item));
  }
  output.text(fmt::format("{}: {} passed, {} failed, {} skipped\n", device, counts["passed"],
                          counts["failed"], counts["skipped"]));
  Value value = Value::map();
  value.set("device", Value::of(device));
  value.set("passed", Value::of(counts["failed"] == 0));
  value.set("checks", std::move(list));
  output.document(value);
  return counts["failed"] == 0 ? 0 : 1;
}

}  // namespace millrace::cli
