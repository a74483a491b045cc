// millrace doctor --hosts: starts workers as `millrace run` would, and reports every host.
#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <future>
#include <set>

#include "millrace/base/counted.h"
#include "millrace/base/secure_random.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/comm/launch/job_status.h"
#include "millrace/hosts/remote/job.h"
#include "millrace/hosts/remote/weight_cache.h"
#include "millrace/hosts/supervisor/worker.h"
#include "millrace/hosts/supervisor/worker_table.h"

namespace millrace::cli {
namespace {

class HostsDoctor {
 public:
  explicit HostsDoctor(WorkerPlan plan) : plan_(std::move(plan)) {}

  // Tries again without the hosts that failed to start, so that one run finds all faults.
  void examine() {
    HostSetups(own_worker())
        .complete(
            plan_, [] {},
            [this](const SetUpHost& failed) {
              faults_.emplace_back(failed.host, failed.fault->message());
              plan_.remove_workers_on(failed.host);
            });
    while (reports_.empty()) {
      const auto pool = std::make_shared<WorkerPool>(plan_, random_token(), [] {});
      const std::size_t earlier_faults = faults_.size();
      std::set<std::string> failed;
      for (const HostFault& fault : pool->faults()) {
        const std::string& host = plan_.processes.at(fault.process).host;
        if (failed.insert(host).second) {
          faults_.emplace_back(host, fault.error.message());
        }
      }
      if (pool->standby() == nullptr) {
        std::ranges::for_each(failed,
                              [this](const std::string& host) { plan_.remove_workers_on(host); });
      } else {
        reports_ = pool->standby()->reports();
        notes_ = pool->standby()->notes();
        for (std::size_t process = 0; process < reports_.size(); ++process) {
          check_resources(plan_.processes[process], reports_[process]);
        }
        if (faults_.size() == earlier_faults && reports_.size() > 1) {
          measure_links(pool);
        }
      }
      pool->stop();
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
    for (const Value& link : links_.array) {
      output.text(fmt::format(
          "link: {} to {}: {}\n", link.find("from")->string, link.find("to")->string,
          format_link(link.find("bandwidth_bytes_per_s")->number, link.find("latency_s")->number)));
    }
    for (const std::string& note : notes_) {
      output.text(fmt::format("note: {}\n", note));
    }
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
    value.set("links", links_);
    value.set("notes", value_list(notes_));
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

  // Joins the workers as a script does, which measures the links of a ring.
  void measure_links(const std::shared_ptr<WorkerPool>& pool) {
    WorkerTable table([](const WorkerRecord&) {}, [](const Error&) { return false; });
    table.add(pool);
    const AdmittedWorkers admitted = table.admit(false, {kDefaultTimeoutS, kDefaultTimeoutS});
    std::vector<std::string> names = admitted.names;
    names.insert(names.begin(), table.script_host());
    WorldPlace place = script_world_place(static_cast<int>(names.size()), admitted.address,
                                          admitted.listener.local_port(), table.secret());
    place.listener_fd = admitted.listener.fd();
    auto measuring = std::async(std::launch::async, [&place] {
      return remote::Job(place, {"cpu"}, Timeout(kDefaultTimeoutS, /*follows=*/true)).hardware();
    });
    while (measuring.wait_for(std::chrono::duration<double>(kNoticeS)) !=
           std::future_status::ready) {
      print_launcher_line("measuring the hosts and their links");
      table.watch();
    }
    try {
      links_ = *measuring.get().find("links");
    } catch (const Error& error) {
      table.watch();  // says why a worker has failed
      faults_.emplace_back(names.front(), "the hosts cannot exchange tensors: " + error.message());
    }
    if (links_.array.size() == 2) {  // the same link in both directions
      links_.array.pop_back();
    }
    for (std::size_t from = 0; from < links_.array.size(); ++from) {
      links_.array[from].set("from", Value::of(names[from]));
      links_.array[from].set("to", Value::of(names[(from + 1) % names.size()]));
    }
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
          process.host, fmt::format("the cache folder of {}, {}, is full or cannot be written; {}",
                                    process.host, in_quotes(report.cache), cache_remedy(process)));
    } else if (report.free_cache_bytes < remote::kSpareDiskBytes && process.is_remote &&
               process.local_process == 0) {
      notes_.push_back(
          fmt::format("{} will cache no weights, because its disk has less than {} free; {}",
                      process.host, format_bytes(remote::kSpareDiskBytes), cache_remedy(process)));
    }
  }

  WorkerPlan plan_;                  // without the hosts that failed to start
  std::vector<HostReport> reports_;  // by process of plan_
  std::vector<std::pair<std::string, std::string>> faults_;  // host and message
  std::vector<std::string> notes_;
  Value links_ = Value::list();
};

}  // namespace

int run_doctor_hosts(const DoctorArgs& args, Output& output) {
  HostsDoctor doctor(plan_workers(args.launch, {}, std::getenv));
  doctor.examine();
  return doctor.print(output);
}

}  // namespace millrace::cli
