// A random table gives the same data however it is written.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <random>

#include "millrace/tools/table/inputs.h"
#include "tests/tools/table/loaded_table.h"

namespace millrace::table {
namespace {

class RandomTable {
 public:
  explicit RandomTable(unsigned seed) : random_(seed) {
    const int num_rows = 12 + draw(draw(8) == 0 ? 300 : 20);
    text += draw(4) == 0 ? "\xEF\xBB\xBF" : "";
    text += draw(3) == 0 ? "Measurements" + line_end_ + line_end_ : "";
    if (draw(3) > 0) {
      std::vector<std::string> names;
      for (int column = 0; column < num_numbers_; ++column) {
        names.push_back(fmt::format("size {}", column));
      }
      write(draw(2) == 0 ? "" : "ID", names, "colour", "kind");
    }
    std::vector<std::size_t> gaps;
    double sum = 0;
    for (int row = 0; row < num_rows; ++row) {
      std::vector<std::string> cells;
      for (int column = 0; column < num_numbers_; ++column) {
        features.push_back(draw(20000) - 10000 + 0.25);
        cells.push_back(spell(features.back()));
      }
      if (draw(8) == 0) {
        gaps.push_back(features.size() - 1);
        cells.back() = pick({"", "NA", "?", "nan", "#N/A", "-"});
      } else {
        sum += features.back();
      }
      const bool is_red = row % 3 == 0;
      if (has_category_) {
        features.insert(features.end(), {is_red ? 0.0 : 1.0, is_red ? 1.0 : 0.0});
      }
      targets.push_back(row % 2);
      write(std::to_string(row), cells, is_red ? "red" : "blue, \"navy\"",
            row % 2 == 0 ? "ash" : "red oak");
    }
    for (const std::size_t gap : gaps) {
      features[gap] = sum / static_cast<double>(num_rows - std::ssize(gaps));
    }
  }

  std::string text;
  std::vector<double> features;
  std::vector<double> targets;

 private:
  int draw(unsigned bound) { return static_cast<int>(random_() % bound); }
  std::string pick(const std::vector<std::string>& choices) {
    return choices[random_() % choices.size()];
  }

  std::string spell(double value) {
    std::string cell = fmt::format(fmt::runtime(pick({"{}", "{:+.4f}", "{:.8e}"})), value);
    std::ranges::replace(cell, '.', decimal_);
    if (value > 1000 && cell[4] == decimal_) {
      cell.insert(1, 1, decimal_ == '.' ? ',' : '.');
    }
    return cell;
  }

  void write(const std::string& id, std::vector<std::string> cells, const std::string& category,
             const std::string& label) {
    cells.insert(cells.begin(), has_id_ ? 1 : 0, id);
    cells.insert(cells.end(), has_category_ ? 1 : 0, category);
    cells.push_back(label);
    for (std::string& cell : cells) {
      if (quotes_all_ || cell.find_first_of(separator_ + '"') != std::string::npos ||
          (cell.empty() && separator_[0] == ' ')) {
        cell = fmt::format("\"{}\"", join(split(cell, '"'), "\"\""));
      }
    }
    text += join(cells, separator_) + padding_ + line_end_ + (draw(20) == 0 ? line_end_ : "");
  }

  std::mt19937 random_;
  int num_numbers_ = 2 + draw(4);
  bool has_id_ = draw(2) == 0;
  bool has_category_ = draw(2) == 0;
  bool quotes_all_ = draw(4) == 0;
  char decimal_ = draw(3) == 0 ? ',' : '.';
  std::string separator_ = pick({",", ", ", ";", "\t", "|", " ", "   "});
  std::string padding_ = draw(5) == 0 ? separator_ : "";
  std::string line_end_ = pick({"\n", "\r\n", "\r"});
};

TEST(TableProperty, EverySpellingGivesTheWrittenValues) {
  const char* full = std::getenv("MILLRACE_FULL");
  const unsigned num_seeds = full != nullptr && full[0] == '1' ? 5000 : 300;
  for (unsigned seed = 0; seed < num_seeds; ++seed) {
    const RandomTable written(seed);
    SCOPED_TRACE(fmt::format("seed {}:\n{}", seed, written.text));
    LoadedTable loaded;
    ASSERT_NO_THROW(loaded = load_table(written.text));
    ASSERT_EQ(loaded.features, written.features);
    ASSERT_EQ(loaded.targets, written.targets);
    ASSERT_EQ(read_inputs({"t.csv", written.text}, loaded.encoding).features, written.features);
  }
}

}  // namespace
}  // namespace millrace::table
