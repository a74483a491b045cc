// millrace doctor --self-test: runs the checks of cli/torch/self_test_checks.h, and starts the
// processes of those that need several.
#include <fmt/format.h>
#include <torch/version.h>

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <optional>

#include "millrace/base/blocked_signals.h"
#include "millrace/base/counted.h"
#include "millrace/base/cuda.h"
#include "millrace/base/file.h"
#include "millrace/base/find_entry.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/python_checks.h"
#include "millrace/cli/torch/self_test_checks.h"
#include "millrace/comm/engines.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/core/device_name.h"
#include "millrace/model/device.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/train/membership.h"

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

std::vector<SelfTestCheck> all_self_tests() {
  std::vector<SelfTestCheck> checks = self_test_checks();
  for (SelfTestCheck& check : python_checks()) {
    checks.push_back(std::move(check));
  }
  return checks;
}

SelfTestCheck find_self_test(const std::string& name) {
  const std::vector<SelfTestCheck> checks = all_self_tests();
  return find_entry(checks, name, "a check for --check");
}

// The head of the report. It is meant to be sent to others, so it has no host name, path or UUID.
Value report_system(Output& output) {
  const CudaDriver& driver = cuda_driver();
  std::vector<std::string> gpus(driver.gpus.size());
  std::ranges::transform(driver.gpus, gpus.begin(), &Gpu::name);
  Value system = Value::map();
  const auto add = [&](const char* key, const std::string& text) {
    system.set(key, Value::of(text));
    output.text(fmt::format("{:8} {}\n", key, text));
  };
  add("millrace", MILLRACE_VERSION);
  add("pytorch", TORCH_VERSION);
  add("machine", machine_name());
  add("driver", driver.version.empty() ? "none" : "for CUDA " + driver.version);
  add("gpus", gpus.empty() ? "none" : join(gpus, ", "));
  add("backends", join(built_engines(), ", "));
  output.text("\n");
  return system;
}

// In a process that launch_check() has started.
int join_check(const DoctorArgs& args, const WorldPlace& place) {
  if (args.check.empty() || find_self_test(args.check).processes != place.num_processes) {
    throw Error(ErrorCode::kInvalidArgument,
                "--self-test starts its own processes; run it without a launcher");
  }
  const SelfTestCheck check = find_self_test(args.check);
  Membership membership(place);
  try {
    compute_device(self_test_device(args), 0);  // loads CUDA before the processes connect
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
  if (const std::string reason = why_skipped(check, device); !reason.empty()) {
    return {"skipped", reason};
  }
  if (check.needs_python && !has_python_package()) {
    return {"skipped", "needs the `millrace` command that pip installs"};
  }
  try {
    const std::string finding = check.processes > 1 && !check.needs_python
                                    ? launch_check(check, device)
                                    : check.run(device, nullptr);
    if (finding.starts_with(kSkippedPrefix)) {
      return {"skipped", finding.substr(kSkippedPrefix.size())};
    }
    return {"passed", finding};
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (error.code() == ErrorCode::kInterrupted) {
      throw;
    }
    const std::string text = error.what();
    return {"failed", text.substr(0, text.find('\n'))};
  }
}

// Returns the file for the report. A single check writes none unless it is asked to.
std::string report_file(const DoctorArgs& args) {
  if (args.output != DoctorArgs().output) {
    return args.output;
  }
  return args.check.empty() ? "millrace-self-test.json" : "";
}

// Returns why the report could not be written, which must not stop the checks, or an empty string.
std::string write_report(const std::string& file, const Value& report) {
  try {
    if (!file.empty()) {
      write_file_atomically(file, to_json(report, 2) + "\n");
    }
    return "";
  } catch (const Error& error) {
    return error.what();
  }
}

}  // namespace

int run_self_test(const DoctorArgs& args, Output& output) {
  if (const WorldPlace place = find_world({}, std::getenv); place.num_processes > 1) {
    return join_check(args, place);
  }
  const std::string device = self_test_device(args);
  std::vector<SelfTestCheck> checks =
      args.check.empty() ? all_self_tests() : std::vector{find_self_test(args.check)};
  // Processes are started before the other checks leave threads behind.
  std::stable_partition(checks.begin(), checks.end(),
                        [](const SelfTestCheck& check) { return check.processes > 1; });
  try {
    const BlockedSignals blocked;
    compute_device(device, 0);  // CUDA starts its threads
  } catch (Error& error) {
    error.at_key("--device");
    throw;
  }
  const Value system = report_system(output);
  Value list = Value::list();
  std::map<std::string, int> counts;
  const auto report = [&] {
    Value value = Value::map();
    value.set("system", system);
    value.set("device", Value::of(device));
    value.set("passed", Value::of(counts["failed"] == 0 && list.array.size() == checks.size()));
    value.set("checks", list);
    return value;
  };
  const std::string file = report_file(args);
  std::string unwritten;
  for (const SelfTestCheck& check : checks) {
    const CheckOutcome outcome = outcome_of(check, device);
    ++counts[outcome.status];
    output.text(fmt::format("{:8} {:24} {}\n", outcome.status, check.name, outcome.detail));
    Value item = Value::map();
    item.set("name", Value::of(check.name));
    item.set("status", Value::of(outcome.status));
    item.set("detail", Value::of(outcome.detail));
    list.push(std::move(item));
    unwritten = write_report(file, report());  // the next check may crash
  }
  output.text(fmt::format("{}: {} passed, {} failed, {} skipped\n", device, counts["passed"],
                          counts["failed"], counts["skipped"]));
  if (!file.empty()) {
    output.text(unwritten.empty() ? fmt::format("The report is in {}.\n", file)
                                  : fmt::format("The report was not saved: {}\n", unwritten));
  }
  if (device != "cpu" && args.check.empty()) {
    output.text("No GPU has run Millrace before. Please send this report to its maintainers.\n");
  }
  output.document(report());
  return counts["failed"] == 0 ? 0 : 1;
}

}  // namespace millrace::cli
