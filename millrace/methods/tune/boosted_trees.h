// Gradient-boosted trees, by XGBoost. Its shared library is loaded at the first use, so Millrace
// builds and trains without it.
#pragma once

#include <memory>
#include <string>
#include <vector>

namespace millrace::tune {

// Loads the first of these libraries that exists. Throws Error(kUnsupported), which says what to
// install, if none does.
void* open_xgboost(const std::vector<std::string>& names = {"libxgboost.so.0", "libxgboost.so"});

enum class TreeObjective { kRank, kRegression };

struct FeatureRows {
  std::vector<float> values{};  // row by row
  std::size_t count = 0;
  void add(const std::vector<float>& row) {
    values.insert(values.end(), row.begin(), row.end());
    ++count;
  }
};

struct TreeExamples {
  FeatureRows rows{};
  std::vector<float> labels{};
  std::vector<unsigned> groups{};  // sizes of the runs of rows that are ranked against each other
  std::vector<float> margins{};    // per row: what another model predicts, which the trees correct
};

// Deterministic, and computes in the calling thread.
class BoostedTrees {
 public:
  BoostedTrees(const TreeExamples& examples, TreeObjective objective);
  std::vector<float> predict(const FeatureRows& rows) const;  // without margins

 private:
  std::shared_ptr<void> booster_;
};

}  // namespace millrace::tune
