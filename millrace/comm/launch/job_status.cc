#include "millrace/comm/launch/job_status.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/text.h"
#include "millrace/comm/launch/local_socket.h"
#include "millrace/comm/launch/start_process.h"

namespace millrace {
namespace {

constexpr const char* kStatusSocketPrefix = "millrace-status-";

// Replaces control characters, with which a name could command the terminal.
std::string printable(std::string text) {
  std::ranges::replace_if(
      text, [](unsigned char c) { return c < ' ' || c == 0x7f; }, '?');
  return text;
}

std::string host_row(Reader& host) {
  std::vector<std::string> parts = {host.text("state")};
  if (host.has("silent_s")) {
    parts.front() += " for " + format_duration(host.number("silent_s"));
  }
  if (host.has("problem")) {
    parts.push_back(host.text("problem"));
  }
  if (host.has("layers")) {
    parts.push_back(host.text("layers"));
  }
  if (host.has("peak_memory_bytes")) {
    parts.push_back(fmt::format("peak memory {} of {}",
                                format_bytes(host.number("peak_memory_bytes")),
                                format_bytes(host.number("memory_bytes"))));
  }
  if (host.has("link_bytes_per_s")) {
    parts.push_back(format_link(host.number("link_bytes_per_s"), host.number("link_latency_s")));
  }
  if (host.has("compute_s")) {
    parts.push_back(fmt::format("computes {} per step", format_seconds(host.number("compute_s"))));
  }
  return fmt::format("{}: {}", host.text("host"), join(parts, "; "));
}

}  // namespace

StatusServer::StatusServer()
    : listener_(listen_locally(kStatusSocketPrefix + random_launch_id())) {}

void StatusServer::answer(const std::function<Value()>& status) const {
  if (const Descriptor connection = accept_locally(listener_); connection.open()) {
    send_message(connection, status());
  }
}

std::vector<Value> running_jobs() {
  constexpr double kAnswerS = 5;
  std::vector<Value> jobs;
  for (const std::string& name : local_sockets(kStatusSocketPrefix)) {
    if (const Descriptor connection = connect_locally(name); connection.open()) {
      const std::optional<Document> status = receive_message(connection, kAnswerS);
      if (!status) {
        jobs.push_back(Value::map());
      } else if (status->root.kind == Value::Kind::kObject) {  // otherwise it has just ended
        jobs.push_back(status->root);
      }
    }
  }
  return jobs;
}

std::string describe_job(const Value& status) {
  const Document document{"a job's status", status};
  Reader job(document);
  if (!job.has("pid")) {
    return "a job does not answer; its processes may be stopped\n";
  }
  std::string text =
      fmt::format("job {}: {}\n", job.integer("pid"), printable(job.text("command")));
  const auto add_row = [&text](const char* title, const std::string& row) {
    text += fmt::format("  {:<11}{}\n", title, printable(row));
  };
  add_row("now", fmt::format("{}; started {} ago", job.text("phase"),
                             format_duration(job.number("elapsed_s"))));
  for (Reader& host : job.objects("hosts")) {
    add_row("host", host_row(host));
  }
  std::vector<std::string> times;
  for (const auto& [key, word] :
       {std::pair("step_s", "measured"), {"predicted_step_s", "predicted"}}) {
    if (job.has(key)) {
      times.push_back(fmt::format("{} {}", format_seconds(job.number(key)), word));
    }
  }
  if (!times.empty()) {
    add_row("step",
            fmt::format("{}; {} so far", join(times, ", "), format_count(job.integer("steps"))));
  }
  if (job.has("conclusion")) {
    add_row("limit", job.text("conclusion"));
  }
  return text;
}

std::string format_link(double bytes_per_s, double latency_s) {
  const double megabits = bytes_per_s * 8 / 1e6;
  return fmt::format("{:.3g} {}bit/s, {:.{}f} ms round trip",
                     megabits < 999.5 ? megabits : megabits / 1e3, megabits < 999.5 ? 'M' : 'G',
                     2e3 * latency_s, latency_s < 5e-3 ? 1 : 0);
}

std::string format_duration(double seconds) {
  constexpr double kLeastMinutes = 5;
  return seconds < 60 * kLeastMinutes ? fmt::format("{:.0f} s", seconds)
                                      : fmt::format("{:.0f} min", seconds / 60);
}

}  // namespace millrace
