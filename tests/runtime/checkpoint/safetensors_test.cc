#include "millrace/runtime/checkpoint/safetensors.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <gmock/gmock.h>

#include "millrace/runtime/checkpoint/checkpoint.h"
#include "tests/base/caught.h"
#include "tests/support/files_and_output.h"
#include "tests/support/torch/checkpoints.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

// For each dtype: a transposed matrix, a 0-dimensional tensor and an empty one.
std::vector<NamedTensor> of_every_dtype() {
  std::vector<NamedTensor> tensors;
  for (const at::ScalarType dtype :
       {at::kBool, at::kByte, at::kChar, at::kShort, at::kInt, at::kLong, at::kHalf, at::kBFloat16,
        at::kFloat, at::kDouble}) {
    const at::Tensor values = at::arange(6).to(dtype);
    const std::string name = c10::toString(dtype);
    tensors.push_back({name + ".matrix", "layer", values.view({2, 3}).t()});
    tensors.push_back({name + ".scalar", "layer", values.select(0, 5)});
    tensors.push_back({name + ".empty", "layer", values.view({2, 3}).slice(0, 0, 0)});
  }
  return tensors;
}

void expect_same_tensors(const std::vector<NamedTensor>& found,
                         const std::vector<NamedTensor>& expected) {
  ASSERT_EQ(found.size(), expected.size());
  for (std::size_t i = 0; i < found.size(); ++i) {
    EXPECT_EQ(found[i].name, expected[i].name);
    EXPECT_EQ(found[i].tensor.scalar_type(), expected[i].tensor.scalar_type());
    EXPECT_TRUE(at::equal(found[i].tensor, expected[i].tensor)) << found[i].name;
  }
}

// A file of two uint8 tensors, whose header entries end with `a` and `b`.
std::string two_tensors(const std::string& a, const std::string& b, const std::string& payload) {
  const std::string header =
      R"({"a": {"dtype": "U8", )" + a + R"(}, "b": {"dtype": "U8", )" + b + "}}";
  const uint64_t length = header.size();
  return std::string(reinterpret_cast<const char*>(&length), sizeof(length)) + header + payload;
}

TEST(Safetensors, EveryDtypeAndShapeReadsBackFromBytesAndFromAFile) {
  const std::string content = encode_safetensors(of_every_dtype(), {{"format", "pt"}});
  EXPECT_THAT(content, HasSubstr(R"("__metadata__": {"format": "pt"})"));
  expect_same_tensors(decode_safetensors(content, "a"), of_every_dtype());
  const TemporaryFolder folder;
  expect_same_tensors(read_safetensors(folder.write("a", content)), of_every_dtype());
}

TEST(Safetensors, ACheckpointHoldsEveryDtype) {
  const TemporaryFolder folder;
  CheckpointManifest manifest;
  manifest.batch = 1;
  const LoadedCheckpoint loaded =
      read_checkpoint(save_checkpoint(folder.path(), manifest, of_every_dtype()));
  expect_same_tensors(loaded.tensors, of_every_dtype());
  EXPECT_EQ(loaded.manifest.tensors[0].dtype, "bool");
}

TEST(Safetensors, HeaderEntriesMayBeInAnyOrder) {
  const std::vector<NamedTensor> tensors =
      decode_safetensors(two_tensors(R"("shape": [], "data_offsets": [1, 2])",
                                     R"("shape": [1], "data_offsets": [0, 1])", "xy"),
                         "a");
  ASSERT_EQ(tensors.size(), 2U);
  EXPECT_EQ(tensors[0].tensor.item<int64_t>(), 'y');
  EXPECT_EQ(tensors[1].tensor.item<int64_t>(), 'x');
}

TEST(Safetensors, InconsistentHeadersAreBadFiles) {
  for (const char* second :
       {R"("shape": [1], "data_offsets": [0, 1])", R"("shape": [1], "data_offsets": [2, 3])",
        R"("shape": [2], "data_offsets": [1, 2])", R"("shape": [-1], "data_offsets": [1, 2])",
        R"("shape": [0, 4611686018427387904, 4], "data_offsets": [1, 1])", R"("shape": [1])",
        "]"}) {
    const std::string content =
        two_tensors(R"("shape": [1], "data_offsets": [0, 1])", second, "xy");
    const Error error = caught([&] { decode_safetensors(content, "a"); });
    EXPECT_EQ(error.code(), ErrorCode::kBadFile) << second;
    EXPECT_EQ(error.file(), "a");
  }
}

TEST(Safetensors, OtherFilesAndDtypesAreRejected) {
  const TemporaryFolder folder;
  const auto message = [](const std::string& path) {
    return caught([&] { read_safetensors(path); }).message();
  };
  EXPECT_THAT(message(folder.path("missing")), HasSubstr("cannot open"));
  EXPECT_THAT(message(folder.path()), HasSubstr("found a directory"));
  EXPECT_THAT(message(folder.write("a", "some other format")), HasSubstr("not a safetensors file"));
  const std::vector<NamedTensor> complex = {{"z", "", at::arange(2).to(at::kComplexDouble)}};
  EXPECT_EQ(caught([&] { encode_safetensors(complex); }).code(), ErrorCode::kUnsupported);
}

}  // namespace
}  // namespace millrace
