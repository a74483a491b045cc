#include "millrace/comm/launch/plan_launch.h"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <string>
#include <system_error>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/environment.h"

namespace millrace {
namespace {

Error launch_error(std::string message) {
  return {ErrorCode::kInvalidArgument, std::move(message)};
}

void check_workers(int num_workers, int num_processes) {
  if (num_workers < num_processes) {
    throw launch_error(
        fmt::format("expected at least one worker for each process, found {} and {} "
                    "processes; add -n {}, or use fewer --processes",
                    num_workers == 1 ? "1 worker" : fmt::format("{} workers", num_workers),
                    num_processes, num_processes));
  }
}

// 0 if none was chosen.
int remote_port(const std::string& chosen) {
  if (chosen.empty()) {
    return 0;
  }
  int port = 0;
  const char* end = chosen.data() + chosen.size();
  const auto [stop, error] = std::from_chars(chosen.data(), end, port);
  if (error != std::errc() || stop != end || port < 1 || port > 65535) {
    throw launch_error(fmt::format("expected a port from 1 to 65535, found {}", in_quotes(chosen)))
        .at_key("MASTER_PORT");
  }
  return port;
}

// "NAME=value" for an argument of --env.
std::string chosen_variable(const std::string& argument, const GetVariable& get) {
  const std::string name(variable_name(argument));
  const auto is_letter = [](unsigned char c) { return std::isalnum(c) != 0 || c == '_'; };
  if (name.empty() || std::isdigit(static_cast<unsigned char>(name[0])) != 0 ||
      !std::all_of(name.begin(), name.end(), is_letter)) {
    throw launch_error(
        fmt::format("--env: expected NAME or NAME=VALUE, found {}", in_quotes(argument)));
  }
  if (name == kSecretVariable) {
    throw launch_error(
        fmt::format("--env cannot pass {}; remove it, because Millrace gives its processes a new "
                    "secret",
                    name));
  }
  if (name != argument) {
    return argument;
  }
  const char* value = get(name.c_str());
  if (value == nullptr) {
    throw launch_error(
        fmt::format("--env: {0} is not set here; export it, or pass {0}=VALUE", name));
  }
  return fmt::format("{}={}", name, value);
}

// mpirun takes hosts' names alone, in a list of its own form.
void check_hosts_of_mpirun(const std::vector<Host>& hosts, const std::string& file) {
  for (const Host& host : hosts) {
    if (host.name.find(':') != std::string::npos) {
      throw launch_error(
          fmt::format("expected a host without colons, since the backend is mpi, found "
                      "{}; give it an alias in your ssh configuration, or use --backend gloo",
                      in_quotes(host.name)))
          .in_file(file);
    }
    if (const std::size_t at = host.name.find('@'); at != std::string::npos) {
      throw launch_error(
          fmt::format("expected a host without a user, since the backend is mpi, found {}; set the "
                      "user in your ssh configuration (Host {}, User {}), or use --backend gloo",
                      in_quotes(host.name), host.name.substr(at + 1), host.name.substr(0, at)))
          .in_file(file);
    }
  }
}

void check_hosts_of_run(const std::vector<Host>& hosts, const std::string& file) {
  for (const Host& host : hosts) {
    if (!host.devices.empty() || !host.program.empty() || !host.cache.empty()) {
      throw launch_error(
          fmt::format("cache=, devices= and program= apply only to `millrace run` and "
                      "parallelize; remove them from the line of {}",
                      in_quotes(host.name)))
          .in_file(file);
    }
  }
}

}  // namespace

void check_launch_options(const LaunchOptions& args, const WorldPlace& place) {
  if (!args.env.empty() && args.hosts.empty()) {
    throw launch_error("--env needs --hosts; local processes inherit the whole environment");
  }
  if (place.num_processes > 1 && !args.hosts.empty()) {
    throw launch_error(fmt::format(
        "--hosts starts processes, but this is already one of {} that {} started; use either "
        "--hosts or that launcher",
        place.num_processes, place.started_by.empty() ? "somebody" : place.started_by));
  }
}

void read_remote_settings(const LaunchOptions& args, const GetVariable& get, LaunchPlan& plan) {
  const char* port = get("MASTER_PORT");
  plan.store_port = remote_port(port == nullptr ? "" : port);
  if (const char* shell = get("MILLRACE_SSH"); shell != nullptr && *shell != '\0') {
    plan.remote_shell = shell;
  }
  for (const std::string& argument : args.env) {
    plan.variables.push_back(chosen_variable(argument, get));
  }
}

std::optional<LaunchPlan> plan_launch(const LaunchOptions& args, std::optional<int> num_workers,
                                      const GetVariable& get, const RestartPolicy& restart) {
  if (get(kJobVariable) != nullptr) {
    // Started by our launcher. After a restart the world may be smaller than `args` says.
    return std::nullopt;
  }
  const WorldPlace place = find_world({args.backend, args.processes.value_or(0)}, get);
  check_launch_options(args, place);
  if (place.num_processes > 1) {
    try {
      check_workers(num_workers.value_or(place.num_processes), place.num_processes);
    } catch (const Error& error) {
      throw with_world_origin(error, get);
    }
    return std::nullopt;
  }
  LaunchPlan plan;
  plan.num_workers = num_workers.value_or(1);
  plan.restart = restart;
  if (!args.hosts.empty()) {
    plan.hosts = read_hosts(args.hosts);
    plan.num_processes = args.processes.value_or(total_slots(plan.hosts));
    place_on_hosts(plan.hosts, plan.num_processes);  // refuses what does not fit
    check_hosts_of_run(plan.hosts, args.hosts);
    if (args.backend == "mpi") {
      check_hosts_of_mpirun(plan.hosts, args.hosts);
    }
    read_remote_settings(args, get, plan);
  } else {
    plan.num_processes = args.processes.value_or(1);
    if (plan.num_processes == 1) {
      if (!args.backend.empty() && !args.processes) {
        throw launch_error("--backend needs more than one process; add --processes N");
      }
      return restart.max_restarts > 0 ? std::optional(plan) : std::nullopt;
    }
  }
  plan.num_workers = num_workers.value_or(plan.num_processes);
  check_workers(plan.num_workers, plan.num_processes);
  if (!args.backend.empty()) {
    plan.engine = args.backend;
  }
  return plan;
}

}  // namespace millrace
