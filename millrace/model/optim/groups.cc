// Assigns parameters to the groups of [[train.groups]] by name.
#include <fmt/format.h>

#include <algorithm>
#include <string_view>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/model/optim/optimizer.h"

namespace millrace {
namespace {

bool has_wildcard(std::string_view pattern) { return pattern.find('*') != std::string_view::npos; }

// `pattern` has at least one *. Taking the first occurrence of each part between two stars leaves
// the most text for the rest, so no backtracking is needed.
bool matches_wildcard(std::string_view pattern, std::string_view name) {
  std::size_t star = pattern.find('*');
  if (!name.starts_with(pattern.substr(0, star))) {
    return false;
  }
  name.remove_prefix(star);
  pattern.remove_prefix(star + 1);
  for (star = pattern.find('*'); star != std::string_view::npos; star = pattern.find('*')) {
    const std::size_t found = name.find(pattern.substr(0, star));
    if (found == std::string_view::npos) {
      return false;
    }
    name.remove_prefix(found + star);
    pattern.remove_prefix(star + 1);
  }
  return name.ends_with(pattern);
}

// Candidates for a misspelt pattern: the names, or their parts with a * where the pattern has one.
std::vector<std::string> suggestions_for(const std::string& pattern,
                                         const std::vector<std::string>& names) {
  std::vector<std::string> candidates = names;
  for (const std::string& name : names) {
    for (std::size_t dot = name.find('.'); dot != std::string::npos;
         dot = name.find('.', dot + 1)) {
      if (pattern.starts_with('*')) {
        candidates.push_back(fmt::format("*{}", name.substr(dot)));
      }
      if (pattern.ends_with('*')) {
        candidates.push_back(name.substr(0, dot + 1) + "*");
      }
    }
  }
  return candidates;
}

}  // namespace

std::vector<int> groups_of(const TrainConfig& config, const std::vector<std::string>& names) {
  std::unordered_map<std::string_view, int> exact;
  std::vector<std::pair<std::string_view, int>> wildcards;
  for (std::size_t g = 0; g < config.groups.size(); ++g) {
    for (const std::string& pattern : config.groups[g].parameters) {
      if (has_wildcard(pattern)) {
        wildcards.emplace_back(pattern, static_cast<int>(g));
      } else {
        exact.emplace(pattern, static_cast<int>(g));  // keeps the first group
      }
    }
  }
  std::vector<int> groups;
  for (const std::string& name : names) {
    const auto found = exact.find(name);
    int first = found == exact.end() ? -1 : found->second;
    for (const auto& [pattern, group] : wildcards) {
      if (first >= 0 && group >= first) {
        break;
      }
      if (matches_wildcard(pattern, name)) {
        first = group;
      }
    }
    groups.push_back(first);
  }
  return groups;
}

void check_groups(const TrainConfig& config, const std::vector<std::string>& parameter_names) {
  const std::unordered_set<std::string_view> known(parameter_names.begin(), parameter_names.end());
  for (const ParameterGroup& group : config.groups) {
    for (const std::string& pattern : group.parameters) {
      const auto matches = [&](const std::string& name) { return matches_wildcard(pattern, name); };
      if (has_wildcard(pattern) ? std::ranges::any_of(parameter_names, matches)
                                : known.contains(pattern)) {
        continue;
      }
      std::string hint = did_you_mean(pattern, suggestions_for(pattern, parameter_names));
      if (hint.empty() && !parameter_names.empty()) {
        hint = fmt::format("; parameters have names such as {}", in_quotes(parameter_names[0]));
      }
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("{} matches no trainable parameter{}", in_quotes(pattern), hint))
          .at_key("train.groups");
    }
  }
}

}  // namespace millrace
