#include "millrace/hosts/supervisor/script_progress.h"

#include <fmt/format.h>

#include <algorithm>
#include <fstream>
#include <utility>

#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/job_status.h"

namespace millrace {
namespace {

constexpr double kBetweenPhasesS = 1;

std::string command_of(pid_t process) {
  constexpr std::size_t kLongest = 1000;
  std::ifstream file(fmt::format("/proc/{}/cmdline", process));
  std::vector<std::string> words;
  for (std::string word; std::getline(file, word, '\0');) {
    words.push_back(word);
  }
  return shell_command(words).substr(0, kLongest);
}

std::vector<std::string> awaited_hosts(const WorkerTable& table) {
  std::vector<std::string> hosts;
  for (const WorkerRecord& worker : table.workers()) {
    if (worker.is_admitted && worker.is_silent() && std::ranges::count(hosts, worker.host) == 0) {
      hosts.push_back(worker.host);
    }
  }
  return hosts;
}

Value host_state(const std::string& host, const char* state) {
  Value row = Value::map();
  row.set("host", Value::of(host));
  row.set("state", Value::of(state));
  return row;
}

}  // namespace

void ScriptProgress::set_phase(const std::string& phase, bool is_shown) {
  const double now_s = monotonic_s();
  if (phase_.empty() && now_s - ended_s_ > kBetweenPhasesS) {
    busy_since_s_ = noticed_s_ = now_s;
  }
  ended_s_ = now_s;
  phase_ = phase;
  is_shown_ = is_shown;
}

void ScriptProgress::set_steps(Value steps) {
  steps_ = std::move(steps);
  if (phase_.empty()) {
    ended_s_ = 0;
  }
}

void ScriptProgress::print_notice(const WorkerTable& table) {
  const double now_s = monotonic_s();
  if (phase_.empty() || !is_shown_ || now_s - noticed_s_ < kNoticeS) {
    return;
  }
  noticed_s_ = now_s;
  if (awaited_hosts(table).empty() && !is_stopped(script_)) {
    print_launcher_line(
        fmt::format("{} ({} so far)", phase_, format_duration(now_s - busy_since_s_)));
  }
}

std::string ScriptProgress::present_phase(const WorkerTable& table) const {
  if (is_stopped(script_)) {
    return "the script is stopped";
  }
  if (const std::vector<std::string> awaited = awaited_hosts(table); !awaited.empty()) {
    return "waiting for " + join(awaited, " and ");
  }
  if (!phase_.empty()) {
    return phase_;
  }
  return steps_.find("step_s") != nullptr ? "training" : "running the script";
}

// Adds a row for each of the process's devices, or else one with only the `common` keys.
void ScriptProgress::add_host_rows(int id, const Value& common, Value& rows) const {
  const Value* device_rows = steps_.find("device_rows");
  const Value* own = device_rows == nullptr ? nullptr : device_rows->find(std::to_string(id));
  for (const Value& device : own == nullptr ? std::vector{Value::map()} : own->array) {
    Value row = common;
    for (const auto& [key, value] : device.object) {
      row.set(key, value);
    }
    rows.push(std::move(row));
  }
}

Value ScriptProgress::status(const WorkerTable& table,
                             const std::vector<AbsentHost>& absent) const {
  Value rows = Value::list();
  if (!table.script_host().empty()) {
    add_host_rows(0, host_state(table.script_host(), "script"), rows);
  }
  for (const WorkerRecord& worker : table.workers()) {
    Value common = host_state(worker.host, worker.is_admitted ? "worker" : "standby");
    if (worker.is_silent()) {
      common.set("state", Value::of("silent"));
      common.set("silent_s", Value::of(worker.silence_s()));
    }
    if (!worker.is_gone()) {
      add_host_rows(worker.id, common, rows);
    }
  }
  for (const auto& [host, problem] : absent) {
    rows.push(host_state(host, "absent"));
    if (!problem.empty()) {
      rows.array.back().set("problem", Value::of(problem));
    }
  }
  Value status = Value::map();
  status.set("pid", Value::of(script_));
  status.set("command", Value::of(command_of(script_)));
  status.set("elapsed_s", Value::of(monotonic_s() - started_s_));
  status.set("restarts", Value::of(restarts_));
  status.set("phase", Value::of(present_phase(table)));
  status.set("hosts", std::move(rows));
  for (const auto& [key, value] : steps_.object) {
    if (key != "device_rows") {
      status.set(key, value);
    }
  }
  return status;
}

}  // namespace millrace
