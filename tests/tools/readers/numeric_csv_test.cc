#include <gmock/gmock.h>

#include <cmath>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "millrace/data/dataset.h"
#include "millrace/data/fingerprint.h"
#include "millrace/tools/readers/internal/row_store.h"
#include "tests/base/caught.h"
#include "tests/support/files_and_output.h"

namespace millrace::testing {
namespace {

DataSplits load_numeric_csv(const std::string& path, bool standardize,
                            const std::string& keys = "") {
  Document document = parse_json("{" + keys + "}", "[data]");
  document.root.set("path", Value::of(path));
  document.root.set("standardize", Value::of(standardize));
  Reader options(document);
  return find_dataset("csv").make(options, 1);
}

Batch every_csv_sample(const Dataset& data) {
  std::vector<int64_t> indices(static_cast<std::size_t>(data.size()));
  std::iota(indices.begin(), indices.end(), 0);
  return data.get(indices.data(), data.size(), at::kDouble);
}

TEST(NumericCsv, SplitsRowsAndKeepsTheirLabels) {
  const TemporaryFolder folder;
  const std::string path =
      folder.write("t.csv", "x,label\n10,10\n9,9\n10,10\n9,9\n100,100\n100,100\n");
  const DataSplits data = load_numeric_csv(path, false);
  EXPECT_EQ(data.train->size(), 5);
  EXPECT_EQ(data.test->size(), 1);
  EXPECT_EQ(data.train->class_name(0), "9");
  EXPECT_EQ(data.train->class_name(2), "100");
  const Batch batch = every_csv_sample(*data.train);
  for (int64_t i = 0; i < batch.samples(); ++i) {
    EXPECT_EQ(std::stod(data.train->class_name(batch.target[i].item<int64_t>())),
              batch.input[i].item<double>());
  }
}

TEST(NumericCsv, NewRowsAreStandardizedLikeTheTrainingSet) {
  const TemporaryFolder folder;
  const std::string path =
      folder.write("t.csv", "x,same,label\n1,0.1,a\n2,0.1,b\n4,0.1,a\n8,0.1,b\n16,0.1,a\n");
  const DataSplits data = load_numeric_csv(path, true);
  const at::Tensor train = every_csv_sample(*data.train).input;
  EXPECT_NEAR(train.select(1, 0).mean().item<double>(), 0, 1e-12);
  EXPECT_NEAR(train.select(1, 0).square().mean().item<double>(), 1, 1e-12);
  EXPECT_EQ(train.select(1, 1).abs().sum().item<double>(), 0);

  const at::Tensor all = data.train->read_input(path);
  EXPECT_NEAR(all.sum().item<double>(), every_csv_sample(*data.test).input.sum().item<double>(),
              1e-12);
  EXPECT_TRUE(data.train->read_input(folder.write("new.csv", "x,same\n4,0.1\n"))
                  .equal(all.narrow(0, 2, 1)));
  EXPECT_TRUE(data.train->read_input(folder.write("swapped.csv", "same,x\n0.1,4\n"))
                  .equal(all.narrow(0, 2, 1)));
}

TEST(NumericCsv, ScalingAndFingerprintEqualThoseOfTheWholeMatrix) {
  const TemporaryFolder folder;
  for (const int width : {1, 3, 33, 65, 70, 117}) {
    std::string text;
    for (int row = 0; row < 300; ++row) {
      for (int column = 0; column < width; ++column) {
        text += fmt::format("{},", 100 * std::sin(row * width + column));
      }
      text += row % 2 == 0 ? "a\n" : "b\n";
    }
    const std::string path = folder.write("t.csv", text);
    const Batch raw = every_csv_sample(*load_numeric_csv(path, false).train);
    const at::Tensor shifted = raw.input.sub(raw.input[0]);
    const at::Tensor deviation = shifted.sub(shifted.mean(0)).square().mean(0).sqrt();
    const DataSplits data = load_numeric_csv(path, true);
    EXPECT_TRUE(every_csv_sample(*data.train)
                    .input.equal(raw.input.sub(shifted.mean(0).add(raw.input[0])).div(deviation)))
        << width;

    internal::DataDigest digest("csv");
    digest.add(
        std::string_view(static_cast<const char*>(raw.input.const_data_ptr()), raw.input.nbytes()));
    for (int64_t i = 0; i < raw.samples(); ++i) {
      digest.add(raw.target[i].item<int64_t>());
    }
    EXPECT_EQ(data.train->fingerprint(), digest.hex()) << width;
  }
}

TEST(NumericCsv, WithoutDetectionTheFirstRowIsAHeaderAndEveryLabelAClass) {
  const TemporaryFolder folder;
  const std::string path =
      folder.write("t.csv", "1,7,0.5\n2,8,1.5\n3,7,NA\n4,9,2\n5,7,2.0\n6,1,3.5\n");
  const DataSplits data = load_numeric_csv(path, true, R"("detect": false)");
  EXPECT_EQ(data.train->size() + data.test->size(), 5);
  EXPECT_EQ(data.train->input().sample_elements(), 2);
  EXPECT_EQ(data.train->num_classes(), 5);
  EXPECT_EQ(data.train->class_name(0), "NA");
}

TEST(NumericCsv, AContinuousLabelIsStandardizedOverTheTrainingRows) {
  const TemporaryFolder folder;
  const std::string path = folder.write("t.csv", "x,price\n1,1.5\n2,3\n4,6\n7,10.5\n16,24\n");
  const DataSplits data = load_numeric_csv(path, false);
  EXPECT_EQ(data.train->num_classes(), 0);
  const at::Tensor targets = every_csv_sample(*data.train).target;
  EXPECT_NEAR(targets.mean().item<double>(), 0, 1e-12);
  EXPECT_NEAR(targets.square().mean().item<double>(), 1, 1e-12);
  const TargetScale scale = data.test->target_scale().value();
  const Batch test = every_csv_sample(*data.test);
  EXPECT_EQ(scale.name, "price");
  EXPECT_NEAR(test.target.item<double>() * scale.deviation + scale.mean,
              1.5 * test.input.item<double>(), 1e-12);
}

TEST(NumericCsv, CategoriesAreNotScaled) {
  const TemporaryFolder folder;
  const std::string path = folder.write("t.csv", "sex,label\nf,a\nm,b\nf,a\nm,b\nf,a\n");
  const Batch batch = every_csv_sample(*load_numeric_csv(path, true).train);
  EXPECT_TRUE(batch.input.select(1, 1).equal(batch.target.to(at::kDouble)));
}

TEST(RowStore, KeepsItsRowsWhenItMovesToAFile) {
  internal::RowStore store(3, "t.csv", 100);
  for (int row = 0; row < 10; ++row) {
    store.add(std::vector<double>{0, row + 0.1, row + 0.2});
  }
  store.finish();
  std::vector<double> values(2);
  for (int row = 0; row < 10; ++row) {
    store.read(row, 1, values);
    EXPECT_THAT(values, ::testing::ElementsAre(row + 0.1, row + 0.2));
  }
}

}  // namespace
}  // namespace millrace::testing
