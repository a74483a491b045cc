#include "millrace/runtime/checkpoint/slices.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/equal.h>
#include <gtest/gtest.h>

#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/model/whole_parameter.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/checkpoint/part_files.h"
#include "millrace/runtime/checkpoint/writer.h"

namespace millrace {
namespace {

// Every element of `whole` is different.
void expect_slices_hold(const at::Tensor& whole, const StridedRange& range, ShardRange window) {
  const std::vector<StridedRange> ranges = select_elements({range}, window);
  const at::Tensor shard = at::empty({window.size()}, whole.options());
  copy_from_whole(shard, ranges, whole);
  int64_t covered = 0;
  for (const RangeSlice& each : slices_of_ranges(whole.sizes().vec(), ranges)) {
    at::Tensor block = whole;
    for (std::size_t axis = 0; axis < each.slice.shape.size(); ++axis) {
      block = block.narrow(static_cast<int64_t>(axis), each.slice.offsets[axis],
                           each.slice.shape[axis]);
    }
    const at::Tensor source = elements_in(shard, each.source);
    ASSERT_TRUE(at::equal(block.flatten(), source.flatten()))
        << "stride " << range.stride << ", from " << window.begin << " to " << window.end;
    source.fill_(-1);  // so that no other slice can have them
    covered += block.numel();
  }
  EXPECT_EQ(covered, window.size());
}

TEST(SlicesOfRanges, HoldExactlyTheElementsOfEveryWindow) {
  const at::Tensor whole = at::arange(48, at::kDouble).view({4, 3, 4});
  for (const StridedRange& range : std::vector<StridedRange>{
           {0, 48}, {6, 6, 12, 4}, {2, 2, 4, 12}, {3, 2, 4, 11}, {12, 12, 24, 2}, {1, 3, 7, 6}}) {
    for (int64_t begin = 0; begin < range.elements(); ++begin) {
      for (int64_t end = begin + 1; end <= range.elements(); ++end) {
        expect_slices_hold(whole, range, {begin, end});
      }
    }
  }
}

TEST(SlicesOfRanges, AreFewForColumnsAndForAFlatShard) {
  EXPECT_EQ(slices_of_ranges({768, 768}, {StridedRange{384, 384, 768, 768}}).size(), 1U);
  EXPECT_EQ(slices_of_ranges({768, 2304}, {StridedRange{384, 384, 768, 2304}}).size(), 3U);
  EXPECT_EQ(slices_of_ranges({768, 768}, {StridedRange{1000, 100000}}).size(), 3U);
}

TEST(SlicedCheckpoint, OfManyFilesIsReadOnlyWhereItIsWanted) {
  const int files = static_cast<int>(CheckpointReader::kMostOpenFiles) + 2;
  const at::Tensor whole = at::arange(files, at::kDouble);
  const ScratchFolder folder;
  CheckpointManifest manifest;
  manifest.batch = 1;
  CheckpointWriter writer(folder.file("checkpoints"), manifest, 0);
  TensorEntry entry = entry_of({"w", "layer", whole});
  for (int i = 0; i < files; ++i) {
    const NamedTensor part{"w", "", whole.narrow(0, i, 1)};
    SafetensorsWriter file(writer.hidden_path() + "/" + part_file_name(i), {entry_of(part)});
    entry.slices.push_back({part_file_name(i), "w", {i}, {1}, file.write(part.tensor)});
  }
  writer.edit([&entry](CheckpointManifest& edited) { edited.tensors.push_back(entry); });
  const std::string path = writer.commit(true);
  EXPECT_TRUE(at::equal(CheckpointReader(path).read("w"), whole));

  write_file_atomically(path + "/" + part_file_name(4), "damaged");
  CheckpointReader reader(path);
  EXPECT_TRUE(
      at::equal(reader.read("w", {StridedRange{5, 3}}).narrow(0, 5, 3), whole.narrow(0, 5, 3)));
  EXPECT_THROW(reader.read("w"), Error);
  std::filesystem::remove(path + "/" + part_file_name(4));
  EXPECT_THROW(CheckpointReader(path).manifest(), Error);
}

}  // namespace
}  // namespace millrace
