#include "millrace/methods/tune/cache.h"

#include <gmock/gmock.h>

#include "tests/methods/tune/synthetic_cost.h"
#include "tests/support/files_and_output.h"

namespace millrace::tune {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

TuningRecord record_of(const KernelTask& task, bool used) {
  const Trial trial{avx2_space(task).at(5), 0.25};
  return {task, {trial, {default_knobs(task), 0.5}}, trial, 0.5, 0.75, used};
}

class TuningCacheTest : public ::testing::Test {
 protected:
  TuningCache cache_of(const std::string& processor, const std::string& set) {
    return {folder.path(), processor, set,
            [this](const std::string& text) { warnings.push_back(text); }};
  }

  TemporaryFolder folder;
  std::vector<std::string> warnings;
  const TuningCache cache = cache_of("Some CPU", "avx2");
  const TuningRecord won = record_of(product(20, 30, 40), true);
  const TuningRecord lost =
      record_of(convolution(TunedOperator::kConvForward, 2, 3, 4, {8, 3, 1, 1}), false);
};

TEST_F(TuningCacheTest, GivesOnlyTheWinnersOfOneModelAndMachine) {
  cache.store("a/../b", won);
  cache.store("a/../b", lost);
  cache.store("other", lost);
  EXPECT_THAT(cache.records("a/../b"), ElementsAre(lost, won));
  EXPECT_EQ(cache.used_schedules("a/../b"), (KernelSchedules{{won.task, won.best.knobs}}));
  EXPECT_THAT(cache.used_schedules("other"), IsEmpty());
  EXPECT_THAT(cache.records("b"), IsEmpty());
  EXPECT_EQ(cache.all_records().size(), 3U);
  EXPECT_THAT(cache_of("Some CPU", "avx512").all_records(), IsEmpty());
  EXPECT_THAT(cache_of("Another CPU", "avx2").all_records(), IsEmpty());
  EXPECT_THAT(warnings, IsEmpty());
}

TEST_F(TuningCacheTest, ADamagedFileIsSkippedWithAWarningAndKept) {
  cache.store("model", won);
  const std::string file = std::filesystem::directory_iterator(cache.folder_of("model"))->path();
  cache.store("model", lost);
  const std::string cut = read_file(file).substr(0, 100);
  write_file_atomically(file, cut);

  EXPECT_THAT(cache.records("model"), ElementsAre(lost));
  EXPECT_THAT(warnings, ElementsAre(HasSubstr(file)));
  cache.store("model", won);
  EXPECT_THAT(cache.records("model"), ElementsAre(lost, won));
  EXPECT_EQ(read_file(file + ".damaged"), cut);
}

}  // namespace
}  // namespace millrace::tune
