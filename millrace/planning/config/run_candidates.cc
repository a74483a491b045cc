#include "millrace/planning/config/run_candidates.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>

#include "millrace/base/text.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/config/process_workers.h"

namespace millrace {
namespace {

// Splits at the commas outside TOML's lists, tables and strings.
std::vector<std::string> candidate_settings(std::string_view text) {
  std::vector<std::string> settings(1);
  int depth = 0;
  char quote = 0;
  bool escaped = false;
  for (const char c : text) {
    if (quote != 0) {
      quote = c == quote && !escaped ? '\0' : quote;
      escaped = quote == '"' && c == '\\' && !escaped;
    } else if (c == '"' || c == '\'') {
      quote = c;
    } else if (c == '[' || c == '{') {
      ++depth;
    } else if (c == ']' || c == '}') {
      --depth;
    } else if (c == ',' && depth == 0) {
      settings.emplace_back();
      continue;
    }
    settings.back() += c;
  }
  std::erase(settings, std::string());
  return settings;
}

RunCandidate read_candidate(const RunArgs& run, const std::string& text) {
  const std::size_t colon = text.find(':');
  RunCandidate candidate{.name = trim(text.substr(0, colon)), .settings = run.set};
  if (colon == std::string::npos || candidate.name.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("--candidate: expected NAME:KEY=VALUE,... such as "
                            "gpipe:parallel.schedule=gpipe, or NAME: for no change, found {}",
                            in_quotes(text)));
  }
  for (const std::string& setting : candidate_settings(text.substr(colon + 1))) {
    candidate.settings.push_back(setting);
  }
  candidate.config = read_run_config(run.config, candidate.settings);
  if (candidate.config.emulates_model()) {
    throw Error(ErrorCode::kUnsupported, "an emulated model learns nothing; leave out --until")
        .at_key("emulate.profile");
  }
  if (candidate.config.parallel.replan != "never") {
    throw Error(ErrorCode::kUnsupported, "--until times one plan per candidate; set it to never")
        .at_key("parallel.replan");
  }
  return candidate;
}

}  // namespace

std::vector<RunCandidate> read_candidates(const RunArgs& run,
                                          const std::vector<std::string>& texts) {
  std::vector<RunCandidate> candidates;
  for (const std::string& text : texts) {
    const std::string& name = candidates.emplace_back(read_candidate(run, text)).name;
    if (std::ranges::count(candidates, name, &RunCandidate::name) > 1) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("two candidates are named {}; rename one", in_quotes(name)));
    }
  }
  if (candidates.empty()) {
    candidates.push_back(read_candidate(run, "run:"));
  }
  return candidates;
}

void share_processes(std::vector<RunCandidate>& candidates, int num_processes) {
  for (RunCandidate& candidate : candidates) {
    candidate.config = with_process_workers(candidate.config, num_processes);
    const ParallelConfig& own = candidate.config.parallel;
    const ParallelConfig& first = candidates.front().config.parallel;
    if (num_processes > 1 &&
        (own.workers != first.workers || own.link_delay_s != first.link_delay_s)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("{} and {} share their processes and need the same value; or compare "
                              "them in two commands, with --baseline",
                              in_quotes(candidates.front().name), in_quotes(candidate.name)))
          .at_key(own.workers != first.workers ? "parallel.workers" : "parallel.link_delay_s");
    }
  }
}

}  // namespace millrace
