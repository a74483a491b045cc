#include "millrace/comm/launch/plan_workers.h"

#include <fmt/format.h>
#include <ifaddrs.h>
#include <netdb.h>

#include <algorithm>
#include <array>
#include <map>
#include <memory>
#include <numeric>
#include <set>

#include "millrace/base/host_name.h"
#include "millrace/base/loopback.h"
#include "millrace/base/port_range.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/job_board.h"
#include "millrace/comm/launch/plan_launch.h"
#include "millrace/comm/launch/secret_warning.h"

namespace millrace {
namespace {

std::string without_user(const std::string& name) { return name.substr(name.rfind('@') + 1); }

// Empty unless it is an IP address.
std::string numeric_address(const sockaddr* address) {
  std::array<char, NI_MAXHOST> text{};
  if (address != nullptr) {
    const socklen_t size =
        address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
    ::getnameinfo(address, size, text.data(), text.size(), nullptr, 0, NI_NUMERICHOST);
  }
  return text.data();
}

std::set<std::string> own_addresses() {
  std::set<std::string> addresses;
  ifaddrs* first = nullptr;
  if (::getifaddrs(&first) == 0) {
    const std::unique_ptr<ifaddrs, decltype(&::freeifaddrs)> owner(first, &::freeifaddrs);
    for (const ifaddrs* each = first; each != nullptr; each = each->ifa_next) {
      addresses.insert(numeric_address(each->ifa_addr));
    }
  }
  return addresses;
}

// Empty if the name does not resolve.
std::string first_address_of(const std::string& host) {
  addrinfo* first = nullptr;
  if (::getaddrinfo(host.c_str(), nullptr, nullptr, &first) != 0) {
    return "";
  }
  const std::unique_ptr<addrinfo, decltype(&::freeaddrinfo)> owner(first, &::freeaddrinfo);
  return numeric_address(first->ai_addr);
}

// Consecutive devices for each slot. Slots share devices if there are too few.
std::vector<std::string> devices_of_slot(const Host& host, int slot) {
  const auto count = static_cast<int64_t>(host.devices.size());
  if (count == 0) {
    return {};
  }
  const int64_t begin = slot * count / host.slots;
  const int64_t end = std::max(begin + 1, (slot + 1) * count / host.slots);
  return {host.devices.begin() + begin, host.devices.begin() + end};
}

std::vector<PlannedProcess> processes_on(const std::vector<Host>& hosts) {
  std::vector<PlannedProcess> processes;
  std::map<std::string, int> num_placed;  // by host; this one has no name
  for (const Host& host : hosts) {
    const bool is_remote = !is_this_host(host.name);
    if (!is_remote && !host.cache.empty()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("cache= is for other hosts, but {} is this machine; set "
                              "MILLRACE_CACHE instead",
                              in_quotes(host.name)));
    }
    for (int slot = 0; slot < host.slots; ++slot) {
      processes.push_back({host.name, is_remote, num_placed[is_remote ? host.name : ""]++,
                           devices_of_slot(host, slot), host.program, host.may_copy, host.cache});
    }
  }
  const auto own = std::ranges::find(processes, false, &PlannedProcess::is_remote);
  if (own == processes.end()) {
    processes.insert(processes.begin(), PlannedProcess{own_host_name()});
  } else {
    std::rotate(processes.begin(), own, own + 1);
  }
  return processes;
}

void check_process_count(int num_processes) {
  if (num_processes > JobBoard::kMaxProcesses) {
    throw Error(ErrorCode::kInvalidArgument, fmt::format("expected at most {} processes, found {}",
                                                         JobBoard::kMaxProcesses, num_processes));
  }
}

bool has_value(const char* variable) { return variable != nullptr && *variable != '\0'; }

// The same in all processes of one mpirun, and most likely another for the next job.
int mpirun_port(const GetVariable& get) {
  if (const std::optional<PortRange> range = parse_port_range(get(kPortsVariable))) {
    return range->first;
  }
  const char* job = get(has_value(get("PMIX_NAMESPACE")) ? "PMIX_NAMESPACE"  // as in find_world()
                                                         : "OMPI_MCA_ess_base_jobid");
  const std::string id = job == nullptr ? "" : job;
  const auto add = [](int hash, unsigned char c) {
    return (31 * hash + c) % (kLastStorePort - kFirstStorePort + 1);
  };
  return kFirstStorePort + std::accumulate(id.begin(), id.end(), 0, add);
}

// Open MPI names no address and port for process 0.
std::map<std::string, std::string> mpirun_defaults(const GetVariable& get) {
  const WorldPlace place = find_launcher(get);
  if (place.started_by != "mpirun") {
    return {};
  }
  if (!runs_on_one_host(place, get).value_or(true) && !has_value(get("MASTER_ADDR"))) {
    throw Error(ErrorCode::kInvalidArgument,
                "mpirun does not tell workers where the script runs; add `-x MASTER_ADDR=HOST` "
                "with the job's first host");
  }
  return {{"MASTER_ADDR", "127.0.0.1"}, {"MASTER_PORT", std::to_string(mpirun_port(get))}};
}

}  // namespace

bool WorkerPlan::has_remote_hosts() const {
  return std::ranges::any_of(processes, &PlannedProcess::is_remote);
}

std::vector<std::string> WorkerPlan::variables_of(const PlannedProcess& process) const {
  std::vector<std::string> all = process.is_remote ? forwarded_variables(variables) : variables;
  if (!process.cache.empty()) {
    all.push_back("MILLRACE_CACHE=" + process.cache);  // of two values, the later holds
  }
  return all;
}

void WorkerPlan::remove_workers_on(const std::string& host) {
  const auto is_there = [host](const PlannedProcess& each) { return each.host == host; };
  processes.erase(std::remove_if(processes.begin() + 1, processes.end(), is_there),
                  processes.end());
}

bool is_this_host(const std::string& name) {
  if (name.starts_with("ssh://")) {
    return false;  // its port may lead to a container or a tunnel
  }
  const std::string host = without_user(name);
  const std::string own = own_host_name();
  if (is_loopback(host) || host == own || host == own.substr(0, own.find('.'))) {
    return true;
  }
  const std::string address = first_address_of(host);  // an alias of ssh has none
  return !address.empty() && (is_loopback(address) || own_addresses().contains(address));
}

std::string interface_in_use(const WorkerPlan& plan) {
  if (!plan.has_remote_hosts()) {
    return "127.0.0.1";
  }
  std::set<std::string> addresses;
  for (const PlannedProcess& process : plan.processes) {
    if (process.is_remote) {
      addresses.insert(process.ssh_client);
    }
  }
  if (plan.is_address_given) {
    // A host's own name often resolves to loopback, and then says nothing.
    if (const std::string given = first_address_of(plan.address); !is_loopback(given)) {
      addresses = {given};
    }
  }
  const std::string& address = *addresses.begin();
  return addresses.size() == 1 && !is_loopback(address) && own_addresses().contains(address)
             ? address
             : "";
}

std::string no_route_message(int port, const std::vector<std::string>& failures) {
  return fmt::format(
      "it cannot reach port {} of the script's host at {}; {}, or set MASTER_ADDR to an address "
      "that it can reach",
      port, join(failures, " or "), firewall_remedy());
}

WorkerPlan plan_workers(const LaunchOptions& options, const std::vector<std::string>& host_lines,
                        const GetVariable& get) {
  std::vector<Host> hosts = {{"localhost", options.processes.value_or(1)}};
  if (!host_lines.empty()) {
    hosts = parse_host_lines(host_lines);
  } else if (!options.hosts.empty()) {
    hosts = read_hosts(options.hosts);
  }
  check_process_count(total_slots(hosts));
  WorkerPlan plan;
  plan.processes = processes_on(hosts);
  if (options.processes) {
    // Rejects more processes than there are slots.
    place_on_hosts({{"", static_cast<int>(plan.processes.size())}}, *options.processes);
    plan.processes.resize(static_cast<std::size_t>(*options.processes));
  }
  plan.address = without_user(plan.processes.front().host);
  if (!plan.has_remote_hosts()) {
    plan.address = "127.0.0.1";
    return plan;
  }
  if (has_value(get("MASTER_ADDR")) && !is_loopback(get("MASTER_ADDR"))) {
    plan.address = get("MASTER_ADDR");
    plan.is_address_given = true;
  } else if (is_loopback(plan.address)) {
    plan.address = own_host_name();
  }
  LaunchPlan remote;
  read_remote_settings(options, get, remote);
  plan.port = remote.store_port;
  plan.remote_shell = remote.remote_shell;
  plan.variables = remote.variables;
  if (const int timeout_s = find_join_timeout_s(get); timeout_s > 0) {
    plan.login_s = timeout_s;
    plan.start_s = 2.0 * timeout_s;
  }
  return plan;
}

WorldPlace find_worker_world(std::optional<int> processes, const GetVariable& get) {
  const std::map<std::string, std::string> defaults = mpirun_defaults(get);
  const GetVariable with_defaults = [&](const char* name) {
    const auto found = defaults.find(name);
    return has_value(get(name)) || found == defaults.end() ? get(name) : found->second.c_str();
  };
  WorldPlace place = find_world({"gloo", processes.value_or(0)}, with_defaults);
  place.secret = find_secret(place, get);
  if (place.num_processes > 1 && place.secret.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("workers obey only a script that knows their secret, and {} is not "
                            "set; {}",
                            kSecretVariable, secret_remedy(place.started_by)));
  }
  return place;
}

WorldPlace script_world_place(int num_processes, const std::string& address, int port,
                              const std::string& secret) {
  constexpr double kJoinS = 60;  // all processes are running, and have reached each other before
  return {.num_processes = num_processes,
          .engine = "gloo",
          .store_host = address,
          .store_port = port,
          .job_id = "script",
          .started_by = "millrace",
          .secret = secret,
          .join_timeout_s = kJoinS};
}

}  // namespace millrace
