#include "millrace/methods/tune/boosted_trees.h"

#include <dlfcn.h>
#include <fmt/format.h>

#include <cmath>
#include <cstdint>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"

namespace millrace::tune {
namespace {

constexpr int kBoostingRounds = 100;

void* xgboost_symbol(const char* name) {
  static void* const library = open_xgboost();
  void* symbol = ::dlsym(library, name);
  if (symbol == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("this XGBoost has no function {}; install version 1.7", name));
  }
  return symbol;
}

// Calls a function of xgboost/c_api.h. The arguments must have the types of its parameters.
template <typename... Arguments>
void call_xgboost(const char* name, Arguments... arguments) {
  if (reinterpret_cast<int (*)(Arguments...)>(xgboost_symbol(name))(arguments...) != 0) {
    const auto last_error = reinterpret_cast<const char* (*)()>(xgboost_symbol("XGBGetLastError"));
    throw Error(ErrorCode::kInternal, fmt::format("{} failed: {}", name, last_error()));
  }
}

std::shared_ptr<void> owned_handle(void* handle, const char* free_name) {
  return {handle, reinterpret_cast<int (*)(void*)>(xgboost_symbol(free_name))};
}

std::shared_ptr<void> xgboost_matrix(const FeatureRows& rows) {
  MILLRACE_CHECK(rows.count > 0);
  void* matrix = nullptr;
  call_xgboost("XGDMatrixCreateFromMat", rows.values.data(), uint64_t{rows.count},
               uint64_t{rows.values.size() / rows.count}, NAN, &matrix);
  return owned_handle(matrix, "XGDMatrixFree");
}

}  // namespace

void* open_xgboost(const std::vector<std::string>& names) {
  std::vector<std::string> reasons;
  for (const std::string& name : names) {
    if (void* library = ::dlopen(name.c_str(), RTLD_NOW)) {
      return library;
    }
    reasons.emplace_back(::dlerror());
  }
  throw Error(ErrorCode::kUnsupported,
              fmt::format("tuning needs XGBoost, which cannot be loaded ({}); install it with "
                          "`apt-get install libxgboost-dev`, or add the folder of libxgboost.so to "
                          "LD_LIBRARY_PATH",
                          join(reasons, "; ")));
}

BoostedTrees::BoostedTrees(const TreeExamples& examples, TreeObjective objective) {
  const std::shared_ptr<void> matrix = xgboost_matrix(examples.rows);
  void* data = matrix.get();
  call_xgboost("XGDMatrixSetFloatInfo", data, "label", examples.labels.data(),
               uint64_t{examples.labels.size()});
  if (!examples.margins.empty()) {
    call_xgboost("XGDMatrixSetFloatInfo", data, "base_margin", examples.margins.data(),
                 uint64_t{examples.margins.size()});
  }
  const bool ranks = objective == TreeObjective::kRank;
  if (ranks) {
    call_xgboost("XGDMatrixSetUIntInfo", data, "group", examples.groups.data(),
                 uint64_t{examples.groups.size()});
  }
  void* booster = nullptr;
  call_xgboost("XGBoosterCreate", &data, uint64_t{1}, &booster);
  booster_ = owned_handle(booster, "XGBoosterFree");
  const std::pair<const char*, const char*> parameters[] = {
      {"objective", ranks ? "rank:pairwise" : "reg:squarederror"},
      {"max_depth", "3"},
      {"eta", "0.3"},
      {"gamma", "0.0001"},
      {"min_child_weight", "1"},
      {"lambda", "1"},
      {"base_score", "0"},
      {"nthread", "1"},
      {"verbosity", "0"}};
  for (const auto& [name, value] : parameters) {
    call_xgboost("XGBoosterSetParam", booster, name, value);
  }
  for (int round = 0; round < kBoostingRounds; ++round) {
    call_xgboost("XGBoosterUpdateOneIter", booster, round, data);
  }
}

std::vector<float> BoostedTrees::predict(const FeatureRows& rows) const {
  constexpr int kOutputMargin = 1;
  uint64_t count = 0;
  const float* scores = nullptr;
  const std::shared_ptr<void> matrix = xgboost_matrix(rows);
  call_xgboost("XGBoosterPredict", booster_.get(), matrix.get(), kOutputMargin, /*ntree_limit=*/0U,
               /*training=*/0, &count, &scores);
  MILLRACE_CHECK(count == rows.count);
  return {scores, scores + count};
}

}  // namespace millrace::tune
