#include "millrace/core/layer_split.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <set>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/limits.h"

namespace millrace {
namespace {

constexpr std::pair<const char*, int LayerSplit::*> kSplitDimensions[] = {
    {"samples", &LayerSplit::samples},
    {"sequence", &LayerSplit::sequence},
    {"rows", &LayerSplit::rows},
    {"columns", &LayerSplit::columns},
    {"channels", &LayerSplit::channels}};

std::vector<int> task_ranks_from(Reader& item, int tasks, int parts) {
  const std::vector<int64_t> ranks = item.integers("ranks");
  const std::set<int64_t> distinct(ranks.begin(), ranks.end());
  if (std::ssize(ranks) != tasks || distinct.size() != ranks.size() || *distinct.begin() < 0 ||
      *distinct.rbegin() >= parts) {
    throw item.error(
        "ranks",
        fmt::format("expected {} different ranks of the group, one for each task, from 0 to {}",
                    tasks, parts - 1));
  }
  return {ranks.begin(), ranks.end()};
}

LayerSplit layer_split_from(Reader& item, int parts) {
  LayerSplit degrees;
  int64_t tasks = 1;
  for (const auto& [key, member] : kSplitDimensions) {
    degrees.*member = static_cast<int>(bounded_count(item, key, 1, parts, 1));
    tasks *= degrees.*member;
    if (tasks > parts) {
      throw item.error(key, fmt::format("the product of the degrees exceeds split_parts = {}; "
                                        "lower one",
                                        parts));
    }
  }
  if (degrees.sequence > 1 && degrees.channels > 1) {
    throw item.error("channels", "a layer cannot be split by sequence and by channels; remove one");
  }
  if (item.raw("ranks") != nullptr) {
    degrees.ranks = task_ranks_from(item, degrees.tasks(), parts);
  }
  item.finish();
  return degrees;
}

}  // namespace

int LayerSplit::task_of(int rank) const {
  const int task =
      ranks.empty() ? rank : static_cast<int>(std::ranges::find(ranks, rank) - ranks.begin());
  return task < tasks() ? task : -1;
}

LayerSplit split_of(const LayerSplits& splits, const std::string& layer) {
  const auto found = splits.find(layer);
  return found == splits.end() ? LayerSplit{} : found->second;
}

bool is_context_parallel(const LayerSplits& splits, int parts) {
  return !splits.empty() && std::ranges::all_of(splits, [parts](const auto& entry) {
    return entry.second == LayerSplit{.sequence = parts};
  });
}

LayerSplits layer_splits_from(Reader& plan, int parts) {
  LayerSplits splits;
  if (plan.raw("layer_splits") == nullptr) {
    return splits;
  }
  if (parts == 1) {
    throw plan.error("layer_splits", "needs a tensor-parallel group; set split_parts to 2 or more");
  }
  for (Reader& item : plan.objects("layer_splits")) {
    const std::string layer = item.text("layer");
    if (!splits.emplace(layer, layer_split_from(item, parts)).second) {
      throw item.error("layer", fmt::format("{} is listed twice; keep one", in_quotes(layer)));
    }
  }
  return splits;
}

Value layer_splits_value(const LayerSplits& splits) {
  Value list = Value::list();
  for (const auto& [layer, degrees] : splits) {
    Value item = Value::map();
    item.set("layer", Value::of(layer));
    for (const auto& [key, member] : kSplitDimensions) {
      if (degrees.*member > 1) {
        item.set(key, Value::of(degrees.*member));
      }
    }
    if (!degrees.ranks.empty()) {
      item.set("ranks", value_list(degrees.ranks));
    }
    list.push(std::move(item));
  }
  return list;
}

std::string describe_splits(const LayerSplits& splits) {
  std::vector<std::string> layers;
  for (const auto& [layer, degrees] : splits) {
    std::vector<std::string> words;
    for (const auto& [key, member] : kSplitDimensions) {
      if (degrees.*member > 1) {
        words.push_back(fmt::format("{} {}", key, degrees.*member));
      }
    }
    std::string text = words.empty() ? "whole" : join(words, " x ");
    if (!degrees.ranks.empty()) {
      text += fmt::format(" on rank{} {}", degrees.ranks.size() > 1 ? "s" : "",
                          fmt::join(degrees.ranks, " "));
    }
    layers.push_back(fmt::format("{} ({})", layer, text));
  }
  return join(layers, ", ");
}

}  // namespace millrace
