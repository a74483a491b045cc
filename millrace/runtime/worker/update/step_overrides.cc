#include "millrace/runtime/worker/update/step_overrides.h"

#include <fmt/format.h>

#include <charconv>

#include "millrace/base/error.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

constexpr std::array kStepFlags = {&OptimizerSettings::nesterov, &OptimizerSettings::centered,
                                   &OptimizerSettings::match_rms_adamw};

template <typename Overrides, typename Visit>
void visit_overrides(Overrides& overrides, const Visit& visit) {
  visit(overrides.lr);
  for (auto& group : overrides.groups) {
    for (const auto member : kStepSettings) {
      visit(group.*member);
    }
    for (const auto member : kStepFlags) {
      visit(group.*member);
    }
  }
}

}  // namespace

std::string encode_overrides(const StepOverrides& overrides) {
  std::vector<std::string> words;
  visit_overrides(overrides, [&words](const auto& value) {
    words.push_back(value ? fmt::format("{}", static_cast<double>(*value)) : "-");
  });
  return join(words, ",");
}

StepOverrides decode_overrides(const std::string& text) {
  constexpr std::size_t kGroupWords = kStepSettings.size() + kStepFlags.size();
  const auto damaged = [&text] {
    return Error(ErrorCode::kBadFile, "damaged optimizer settings: " + in_quotes(text));
  };
  const std::vector<std::string> words = split(text, ',');
  if (words.size() % kGroupWords != 1) {
    throw damaged();
  }
  StepOverrides overrides;
  overrides.groups.resize(words.size() / kGroupWords);
  auto word = words.begin();
  visit_overrides(overrides, [&]<typename T>(std::optional<T>& value) {
    double number = 0;
    if (std::from_chars(word->data(), word->data() + word->size(), number).ec == std::errc()) {
      value = static_cast<T>(number);
    } else if (*word != "-") {
      throw damaged();
    }
    ++word;
  });
  return overrides;
}

}  // namespace millrace
