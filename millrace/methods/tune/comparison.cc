#include "millrace/methods/tune/comparison.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>
#include <utility>

#include "millrace/base/median.h"
#include "millrace/methods/tune/cost_model.h"

namespace millrace::tune {
namespace {

struct SearchRuns {
  std::string name;
  std::function<std::vector<Trial>(const SearchBudget&)> search;
  std::vector<std::vector<Trial>> by_seed{};
};

std::vector<double> centered_ranks(const std::vector<double>& values) {
  std::vector<double> sorted = values;
  std::ranges::sort(sorted);
  std::vector<double> ranks;
  for (const double value : values) {
    const auto [first, last] = std::equal_range(sorted.begin(), sorted.end(), value);
    ranks.push_back(static_cast<double>((first - sorted.begin()) - (sorted.end() - last)) / 2);
  }
  return ranks;
}

SearchResult summary_of(const SearchRuns& runs, double best_s) {
  const auto trials_to = [&](double share) {
    std::vector<double> counts;
    for (const std::vector<Trial>& trials : runs.by_seed) {
      const auto first = std::ranges::find_if(
          trials, [&](const Trial& trial) { return best_s / trial.seconds >= share; });
      counts.push_back(static_cast<double>(first - trials.begin() + 1));
    }
    return median(counts);
  };
  std::vector<double> shares;
  for (const std::vector<Trial>& trials : runs.by_seed) {
    shares.push_back(best_s / std::ranges::min(trials, {}, &Trial::seconds).seconds);
  }
  return {runs.name, median(shares), trials_to(0.9), trials_to(0.95)};
}

// Fits to one half of a random sample, and predicts the other.
double held_out_spearman(const ScheduleSpace& space, const ScheduleCost& cost, int64_t trials,
                         TreeObjective objective) {
  std::vector<int64_t> sample = permutation(RandomKey(1).with("held out"), space.size());
  sample.resize(2 * std::min(trials, space.size() / 2));
  const std::vector<int64_t> held_out(sample.begin() + std::ssize(sample) / 2, sample.end());
  std::vector<Trial> known;
  std::vector<double> speeds;
  for (std::size_t i = 0; i < held_out.size(); ++i) {
    known.push_back({space.at(sample[i]), cost(space.at(sample[i]))});
    speeds.push_back(1 / cost(space.at(held_out[i])));
  }
  ScheduleCostModel model(space, objective);
  model.fit(known);
  const std::vector<float> scores = model.scores(held_out);
  return spearman({scores.begin(), scores.end()}, speeds);
}

}  // namespace

double spearman(const std::vector<double>& first, const std::vector<double>& second) {
  const std::vector<double> a = centered_ranks(first);
  const std::vector<double> b = centered_ranks(second);
  const auto dot = [](const std::vector<double>& x, const std::vector<double>& y) {
    return std::inner_product(x.begin(), x.end(), y.begin(), 0.0);
  };
  const double norms = std::sqrt(dot(a, a) * dot(b, b));
  return norms == 0 ? 0 : dot(a, b) / norms;
}

SearchComparison compare_searches(const ScheduleSpace& space, const ScheduleCost& cost,
                                  int64_t trials, int seeds,
                                  const std::vector<TuningRecord>& history) {
  std::map<KernelKnobs, double> times_s;
  const ScheduleCost once = [&](const KernelKnobs& knobs) {
    const auto known = times_s.find(knobs);
    return known != times_s.end() ? known->second : times_s[knobs] = cost(knobs);
  };
  std::vector<SearchRuns> all = {
      {"random", [&](const SearchBudget& budget) { return random_search(space, once, budget); }},
      {"genetic", [&](const SearchBudget& budget) { return genetic_search(space, once, budget); }},
      {"regression",
       [&](const SearchBudget& budget) {
         return model_search(space, once, budget, {}, TreeObjective::kRegression);
       }},
      {"rank", [&](const SearchBudget& budget) { return model_search(space, once, budget); }}};
  if (ScheduleCostModel(space, TreeObjective::kRank, history).can_predict()) {
    all.push_back({"transfer", [&](const SearchBudget& budget) {
                     return model_search(space, once, budget, history);
                   }});
  }
  for (int seed = 1; seed <= seeds; ++seed) {
    for (SearchRuns& runs : all) {
      runs.by_seed.push_back(runs.search({trials, static_cast<uint64_t>(seed)}));
    }
  }
  SearchComparison result;
  result.rank_spearman = held_out_spearman(space, once, trials, TreeObjective::kRank);
  result.regression_spearman = held_out_spearman(space, once, trials, TreeObjective::kRegression);
  const auto best =
      std::ranges::min_element(times_s, {}, [](const auto& entry) { return entry.second; });
  result.best = {best->first, best->second};
  result.measured = std::ssize(times_s);
  for (const SearchRuns& runs : all) {
    result.searches.push_back(summary_of(runs, result.best.seconds));
  }
  return result;
}

}  // namespace millrace::tune
