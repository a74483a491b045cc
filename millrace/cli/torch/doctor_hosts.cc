// millrace doctor --hosts: starts workers as `millrace run` would, and reports every host.
#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>
#include <set>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/worker_pool.h"

namespace millrace::cli {
namespace {

class HostsDoctor {
 public:
  explicit HostsDoctor(WorkerPlan plan) : plan_(std::move(plan)) {}

  // Tries again without the hosts that failed to start, so that one run finds all faults.
  void examine() {
    while (reports_.empty()) {
      WorkerPool pool(plan_, [] {});
      std::set<std::string> failed;
      for (const HostFault& fault : pool.faults()) {
        const std::string& host = plan_.processes.at(fault.process).host;
        if (failed.insert(host).second) {
          faults_.emplace_back(host, fault.error.message());
        }
      }
      if (pool.standby() != nullptr) {
        reports_ = pool.standby()->reports();
      } else {
        const auto has_failed = [&](const PlannedProcess& p) { return failed.contains(p.host); };
        plan_.processes.erase(
            std::remove_if(plan_.processes.begin() + 1, plan_.processes.end(), has_failed),
            plan_.processes.end());
      }
      pool.stop();
    }
    for (std::size_t process = 0; process < reports_.size(); ++process) {
      check_resources(plan_.processes[process], reports_[process]);
    }
  }

  // Returns the exit status.
  int print(Output& output) const {
    TextTable table({"host", "address", "Millrace", "PyTorch", "cores", "free memory", "GPUs",
                     "free in cache"});
    Value hosts = Value::list();
    for (std::size_t process = 0; process < reports_.size(); ++process) {
      const HostReport& report = reports_[process];
      const std::string& host = plan_.processes[process].host;
      table.row({host, report.address, report.millrace, report.pytorch,
                 std::to_string(report.cores), format_bytes(report.free_memory_bytes),
                 gpu_summary(report.gpus), format_bytes(report.free_cache_bytes)});
      hosts.push(to_value(report));
      hosts.array.back().set("host", Value::of(host));
    }
    output.text(table.str() + "\n");
    Value faults = Value::list();
    for (const auto& [host, message] : faults_) {
      output.text(fmt::format("fault: {}\n", message));
      faults.push(Value::map());
      faults.array.back().set("host", Value::of(host));
      faults.array.back().set("message", Value::of(message));
    }
    if (faults_.empty()) {
      output.text("all processes started, have the same versions and reach each other\n");
    }
    Value value = Value::map();
    value.set("hosts", std::move(hosts));
    value.set("faults", std::move(faults));
    output.document(value);
    return faults_.empty() ? 0 : 1;
  }

 private:
  static std::string gpu_summary(const std::vector<std::string>& gpus) {
    if (gpus.size() > 1 && std::ranges::count(gpus, gpus.front()) == std::ssize(gpus)) {
      return fmt::format("{} x {}", gpus.size(), gpus.front());
    }
    return gpus.empty() ? "none" : join(gpus, ", ");
  }

  void check_resources(const PlannedProcess& process, const HostReport& report) {
    std::set<std::string> present;
    for (std::size_t index = 0; index < report.gpus.size(); ++index) {
      present.insert({"cuda", fmt::format("cuda:{}", index)});
    }
    for (const std::string& device : process.devices) {
      if (device.starts_with("cuda") && !present.contains(device)) {
        faults_.emplace_back(
            process.host,
            fmt::format("{} has {}, so it has no {}; correct its devices=", process.host,
                        counted(std::ssize(report.gpus), "GPU"), device));
      }
    }
    if (report.free_cache_bytes == 0 && process.local_process == 0) {
      faults_.emplace_back(
          process.host, fmt::format("the cache folder of {}, {}, is full or cannot be written; set "
                                    "MILLRACE_CACHE there to another folder",
                                    process.host, in_quotes(report.cache)));
    }
  }

  WorkerPlan plan_;                  // without the hosts that failed to start
  std::vector<HostReport> reports_;  // by process of plan_
  std::vector<std::pair<std::string, std::string>> faults_;  // host and message
};

}  // namespace

int run_doctor_hosts(const DoctorArgs& args, Output& output) {
  HostsDoctor doctor(plan_workers(args.launch, {}, std::getenv));
  doctor.examine();
  return doctor.print(output);
}

}  // namespace millrace::cli
