#include "millrace/data/class_notes.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <string_view>

#include "millrace/base/folded_name.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

constexpr std::size_t kMaxClassesListed = 20;
constexpr std::size_t kMaxExamples = 5;
constexpr std::size_t kMaxClassesComparedInPairs = 1000;

struct CountedClass {
  std::string name;
  int64_t samples = 0;
};

std::string to_text(const CountedClass& entry) {
  return fmt::format("{} ({})", in_quotes(entry.name), format_count(entry.samples));
}

std::string examples(std::vector<std::string> items, std::string_view separator) {
  if (items.size() > kMaxExamples) {
    const std::string rest = format_count(static_cast<int64_t>(items.size() - kMaxExamples));
    items.resize(kMaxExamples);
    items.push_back(fmt::format("and {} more", rest));
  }
  return join(items, separator);
}

std::string listed(const std::vector<CountedClass>& classes) {
  std::vector<std::string> items;
  for (std::size_t i = 0; i < std::min(classes.size(), kMaxClassesListed); ++i) {
    items.push_back(to_text(classes[i]));
  }
  if (classes.size() > kMaxClassesListed) {
    const auto [fewest, most] = std::ranges::minmax_element(
        classes.begin() + kMaxClassesListed, classes.end(), {}, &CountedClass::samples);
    items.push_back(fmt::format("and {} more ({} to {} each)",
                                format_count(static_cast<int64_t>(classes.size() - items.size())),
                                format_count(fewest->samples), format_count(most->samples)));
  }
  return join(items, ", ");
}

// Whether one letter was added, dropped or replaced, or two neighbours were swapped. Digits do not
// count, because they number classes.
bool is_typo_of(std::string_view a, std::string_view b) {
  if (std::max(a.size(), b.size()) < 4) {
    return false;
  }
  while (!a.empty() && !b.empty() && a.front() == b.front()) {
    a.remove_prefix(1);
    b.remove_prefix(1);
  }
  while (!a.empty() && !b.empty() && a.back() == b.back()) {
    a.remove_suffix(1);
    b.remove_suffix(1);
  }
  const auto letters = [](std::string_view part) {
    return std::ranges::all_of(part, [](char c) { return c >= 'a' && c <= 'z'; });
  };
  const bool swapped = a.size() == 2 && b.size() == 2 && a[0] == b[1] && a[1] == b[0];
  return a != b && (swapped || (a.size() <= 1 && b.size() <= 1)) && letters(a) && letters(b);
}

std::vector<std::string> near_twins(const std::vector<CountedClass>& classes) {
  std::vector<std::string> pairs;
  const auto add = [&](std::size_t a, std::size_t b) {
    pairs.push_back(fmt::format("{} and {}", to_text(classes[a]), to_text(classes[b])));
  };
  std::vector<std::string> folded;
  std::map<std::string, std::size_t> first_with;
  for (std::size_t i = 0; i < classes.size(); ++i) {
    folded.push_back(folded_name(classes[i].name));
    const auto [first, is_new] = first_with.emplace(folded[i], i);
    if (!is_new && !folded[i].empty()) {
      add(first->second, i);
    }
  }
  for (std::size_t a = 0; classes.size() <= kMaxClassesComparedInPairs && a < classes.size(); ++a) {
    for (std::size_t b = a + 1; b < classes.size(); ++b) {
      // `horse` and `house` are both classes unless one is much rarer.
      const auto [fewer, more] = std::minmax(classes[a].samples, classes[b].samples);
      if (fewer <= more / 3 && is_typo_of(folded[a], folded[b])) {
        add(a, b);
      }
    }
  }
  return pairs;
}

}  // namespace

std::vector<std::string> class_notes(const DataSplits& data) {
  const std::vector<int64_t> train = data.train->class_counts();
  if (train.empty()) {
    return {};
  }
  std::vector<int64_t> test = data.test != nullptr ? data.test->class_counts() : train;
  const bool counts_test = data.test != nullptr && test.size() == train.size();
  if (!counts_test) {
    test.assign(train.size(), 0);
  }
  std::vector<CountedClass> used;
  std::vector<std::string> untrained;
  for (std::size_t i = 0; i < train.size(); ++i) {
    const CountedClass entry{data.train->class_name(static_cast<int64_t>(i)), train[i] + test[i]};
    if (train[i] == 0) {
      untrained.push_back(in_quotes(entry.name));
    }
    if (entry.samples > 0) {
      used.push_back(entry);
    }
  }
  const std::string total = format_count(std::ssize(train));
  std::vector<std::string> notes = {
      fmt::format("{} {} in {} training{} samples: {}", total,
                  train.size() == 1 ? "class" : "classes", format_count(data.train->size()),
                  counts_test ? fmt::format(" and {} test", format_count(data.test->size())) : "",
                  listed(used))};
  if (!untrained.empty()) {
    notes.push_back(fmt::format("warning: {} of {} classes {} empty in the training set: {}",
                                format_count(std::ssize(untrained)), total,
                                untrained.size() == 1 ? "is" : "are", examples(untrained, ", ")));
  }
  if (const std::vector<std::string> pairs = near_twins(used); !pairs.empty()) {
    notes.push_back(
        fmt::format("warning: these labels are nearly the same but are separate classes: {}; "
                    "correct the spelling if they mean one class",
                    examples(pairs, "; ")));
  }
  return notes;
}

}  // namespace millrace
