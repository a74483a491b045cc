// Takes metrics.jsonl back to a step, without holding the file in memory.
#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <optional>
#include <string_view>
#include <system_error>

#include "millrace/base/descriptor.h"
#include "millrace/base/file.h"
#include "millrace/core/report/internal/metrics_lines.h"
#include "millrace/core/report/run_metrics.h"

namespace millrace {
namespace {

constexpr std::string_view kRewindRemedy = "remove this line, then resume";

// The step of a `step` line as write_metrics() lays it out. Parsing each of these as JSON would
// delay the restart of a long run by many seconds.
std::optional<int64_t> step_of_step_line(std::string_view line) {
  constexpr std::string_view kPrefix = R"({"event": "step", "step": )";
  if (!line.starts_with(kPrefix) || !line.ends_with('}')) {
    return std::nullopt;
  }
  int64_t step = 0;
  const auto [end, error] = std::from_chars(&line[kPrefix.size()], &line.back(), step);
  return error == std::errc() && *end == ',' ? std::optional(step) : std::nullopt;
}

// Is shown the lines in order, and decides which stay.
class RewindFilter {
 public:
  explicit RewindFilter(int64_t step) : step_(step) {}

  bool keeps(std::string_view line, bool torn) {
    if (torn) {
      return false;
    }
    if (const std::optional<int64_t> step = step_of_step_line(line)) {
      last_step_ = *step;
      return last_step_ <= step_;
    }
    const Document document = parse_json(line, "");
    Reader reader(document);
    const std::string event = reader.text("event");
    if (event == "recovery") {
      return true;
    }
    if (event == "checkpoint") {  // a background save is logged after later steps
      const int64_t saved = reader.integer("step", last_step_);
      last_step_ = std::max(last_step_, saved);
      return saved <= step_;
    }
    last_step_ = reader.integer("step", last_step_);  // a note belongs to the line before it
    return last_step_ <= step_ && event != "done";
  }

  int64_t last_step() const { return last_step_; }

 private:
  int64_t step_;
  int64_t last_step_ = 0;
};

void flush_to_disk(const std::string& path) {
  const Descriptor file(::open(path.c_str(), O_WRONLY | O_CLOEXEC));
  if (!file.open() || (::fsync(file.get()) != 0 && errno != EINVAL)) {
    throw_write_error(path, errno);
  }
}

void replace_with_kept_lines(const std::string& path, int64_t step) {
  // Always the same name, so that a killed attempt's copy is overwritten by the next.
  const std::string temporary = path + ".tmp";
  try {
    std::ofstream copy(temporary, std::ios::binary);
    RewindFilter filter(step);
    internal::for_each_metrics_line(path, kRewindRemedy, [&](std::string_view line, bool torn) {
      if (filter.keeps(line, torn)) {
        copy << line << '\n';
      }
    });
    copy.close();
    if (!copy) {
      throw_write_error(path, errno);
    }
    flush_to_disk(temporary);
    if (std::rename(temporary.c_str(), path.c_str()) != 0) {
      throw_write_error(path, errno);
    }
  } catch (...) {
    ::unlink(temporary.c_str());
    throw;
  }
  sync_directory(std::filesystem::path(path).parent_path().string());
}

}  // namespace

int64_t rewind_metrics(const std::string& path, int64_t step) {
  if (!std::filesystem::exists(path)) {
    return 0;
  }
  RewindFilter filter(step);
  bool keeps_all = true;
  internal::for_each_metrics_line(path, kRewindRemedy, [&](std::string_view line, bool torn) {
    keeps_all = filter.keeps(line, torn) && keeps_all;
  });
  if (!keeps_all) {
    replace_with_kept_lines(path, step);
  }
  return filter.last_step();
}

}  // namespace millrace
