// Checks that a plan's stages hold a model's layers.
#include <fmt/format.h>

#include <optional>
#include <unordered_map>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/core/plan.h"

namespace millrace {
namespace {

constexpr std::size_t kMostFindings = 20;

// Collects findings of check_plan while walking the stages' layers against the model's.
class Checker {
 public:
  Checker(const Plan& plan, const std::vector<std::string>& model,
          const std::vector<ProfileEdge>& edges)
      : plan_(plan), model_(model), edges_(edges), chain_(edges.empty() || is_chain(model, edges)) {
    for (std::size_t i = 0; i < model.size(); ++i) {
      index_.emplace(model[i], i);
    }
    stage_of_.assign(model.size(), -1);
  }

  std::vector<std::string> run() {
    if (plan_.stages.empty()) {
      findings_.push_back("it has no stages");
    }
    if (plan_.stages.size() > model_.size()) {
      findings_.push_back(fmt::format(
          "it has {} for a model of {}; a stage needs at "
          "least one layer",
          counted(std::ssize(plan_.stages), "stage"), counted(std::ssize(model_), "layer")));
    }
    for (int s = 0; s < plan_.num_stages(); ++s) {
      walk_stage(s);
    }
    find_gaps();
    find_edges_back();
    return std::move(findings_);
  }

 private:
  void walk_stage(int s) {
    const PlanStage& stage = plan_.stages[static_cast<std::size_t>(s)];
    if (stage.layers.empty()) {
      findings_.push_back(fmt::format("stage {} has no layers", s));
    }
    if (!chain_) {
      previous_.reset();  // order counts inside a stage only; across stages the edges decide
    }
    for (const std::string& layer : stage.layers) {
      const auto found = index_.find(layer);
      if (found == index_.end()) {
        // A hint compares the name with every layer's, so only the findings that are shown get one.
        const std::string hint =
            findings_.size() < kMostFindings ? did_you_mean(layer, model_) : "";
        findings_.push_back(
            fmt::format("stage {}: the model has no layer {}{}", s, in_quotes(layer), hint));
        continue;
      }
      const std::size_t at = found->second;
      if (stage_of_[at] >= 0) {
        findings_.push_back(fmt::format("stage {}: layer {} is in stage {} already", s,
                                        in_quotes(layer), stage_of_[at]));
        continue;
      }
      stage_of_[at] = s;
      if (previous_ && at < *previous_) {
        findings_.push_back(
            fmt::format("stage {}: layer {} comes after {}, but before it in the model", s,
                        in_quotes(layer), in_quotes(model_[*previous_])));
      }
      previous_ = at;
    }
  }

  void find_gaps() {
    for (std::size_t i = 0; i < model_.size();) {
      if (stage_of_[i] >= 0) {
        ++i;
        continue;
      }
      std::size_t end = i + 1;
      while (end < model_.size() && stage_of_[end] < 0) {
        ++end;
      }
      // On a chain the stage before a gap is the likely home of what is missing.
      const std::string near =
          i > 0 && chain_ ? fmt::format(" (after stage {})", stage_of_[i - 1]) : "";
      findings_.push_back(
          end - i == 1 ? fmt::format("layer {} is in no stage{}", in_quotes(model_[i]), near)
                       : fmt::format("layers {} to {} are in no stage{}", in_quotes(model_[i]),
                                     in_quotes(model_[end - 1]), near));
      i = end;
    }
  }

  // An edge between names that the model lacks is a flaw of the edges, not of the plan.
  void find_edges_back() {
    if (chain_) {
      return;  // walk_stage() has found any disorder
    }
    for (const ProfileEdge& edge : edges_) {
      const auto from = index_.find(edge.from);
      const auto to = index_.find(edge.to);
      MILLRACE_CHECK(from != index_.end() && to != index_.end(), "an edge between unknown layers");
      const int from_stage = stage_of_[from->second];
      const int to_stage = stage_of_[to->second];
      if (from_stage >= 0 && to_stage >= 0 && to_stage < from_stage) {
        findings_.push_back(
            fmt::format("stage {}: layer {} needs the output of {}, which is in the "
                        "later stage {}",
                        to_stage, in_quotes(edge.to), in_quotes(edge.from), from_stage));
      }
    }
  }

  const Plan& plan_;
  const std::vector<std::string>& model_;
  const std::vector<ProfileEdge>& edges_;
  const bool chain_;
  std::unordered_map<std::string, std::size_t> index_;
  std::vector<int> stage_of_;            // of each model layer; -1 when in none
  std::optional<std::size_t> previous_;  // model index of the layer before
  std::vector<std::string> findings_;
};

}  // namespace

void check_plan(const Plan& plan, const std::vector<std::string>& model_layers,
                const std::vector<ProfileEdge>& edges, const std::string& file) {
  std::vector<std::string> findings = Checker(plan, model_layers, edges).run();
  if (findings.empty()) {
    return;
  }
  const std::size_t count = findings.size();
  if (count > kMostFindings) {
    findings.resize(kMostFindings);
    findings.push_back(fmt::format("and {} more", count - kMostFindings));
  }
  Error error(
      ErrorCode::kInvalidArgument,
      fmt::format("the plan does not fit the model (every layer once, {}): {}",
                  edges.empty() || is_chain(model_layers, edges) ? "in order"
                                                                 : "no edge to an earlier stage",
                  join(findings, "; ")));
  if (!file.empty()) {
    error.in_file(file);
  }
  throw error;
}

}  // namespace millrace
