// tests/python/test_tensorboard.py reads the files with TensorBoard itself.
#include "millrace/core/report/tensorboard.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <cstring>
#include <filesystem>

#include "tests/base/caught.h"
#include "tests/support/files_and_output.h"

namespace millrace {
namespace {

using ::testing::EndsWith;
using ::testing::HasSubstr;
using ::testing::Not;
using ::testing::StartsWith;

std::vector<std::string> event_files(const TemporaryFolder& folder) {
  std::vector<std::string> files;
  for (const auto& entry : std::filesystem::directory_iterator(folder.path())) {
    EXPECT_THAT(entry.path().filename().string(), StartsWith("events.out.tfevents."));
    files.push_back(entry.path().string());
  }
  std::ranges::sort(files);
  return files;
}

// Each record's event without its wall time, which takes the first 9 bytes.
std::vector<std::string> events_in(const std::string& file) {
  const std::string content = read_file(file);
  std::vector<std::string> events;
  for (std::size_t offset = 0; offset + 12 <= content.size();) {
    uint64_t length = 0;
    std::memcpy(&length, content.data() + offset, sizeof(length));
    events.push_back(content.substr(offset + 12, length).substr(9));
    offset += 12 + length + 4;
  }
  return events;
}

TEST(WriteTensorboard, StartsWithAVersionRecordAndItsChecksum) {
  const TemporaryFolder folder;
  const Callback callback = write_tensorboard(folder.path(), std::nullopt);
  const std::string file = event_files(folder).at(0);
  EXPECT_THAT(events_in(file).at(0), EndsWith("brain.Event:2"));
  uint32_t checksum = 0;
  std::memcpy(&checksum, read_file(file).substr(8, 4).data(), sizeof(checksum));
  EXPECT_EQ(checksum, 0x2DD89B12U) << "TensorBoard's masked_crc32c of the length 26";
}

TEST(WriteTensorboard, OmitsUndefinedValuesAndFlushesAtAnEvaluation) {
  const TemporaryFolder folder;
  const Callback callback = write_tensorboard(folder.path(), std::nullopt);
  StepEvent step;
  step.step = 300;
  step.loss = 0.1;
  callback.on_step(step);
  step.gradient_norm = 2;
  callback.on_step(step);
  callback.on_eval({.step = 300});
  callback.on_eval({.step = 300, .predictions = 4});
  const std::vector<std::string> events = events_in(event_files(folder).at(0));
  ASSERT_EQ(events.size(), 6U);
  EXPECT_THAT(events[2], StartsWith("\x10\xac\x02")) << "step 300 as a varint";
  EXPECT_THAT(events[2], HasSubstr("train/loss\x15\xcd\xcc\xcc\x3d")) << "0.1 as a float";
  EXPECT_THAT(events[2], Not(HasSubstr("train/gradient_norm")));
  EXPECT_THAT(events[3], HasSubstr("train/gradient_norm"));
  EXPECT_THAT(events[4], Not(HasSubstr("test/accuracy")));
  EXPECT_THAT(events[5], HasSubstr("test/accuracy"));
}

TEST(WriteTensorboard, AResumedRunRestartsAfterItsCheckpointInALaterFile) {
  const TemporaryFolder folder;
  write_tensorboard(folder.path(), std::nullopt);
  write_tensorboard(folder.path(), 6);
  EXPECT_EQ(events_in(event_files(folder).at(1)).at(1), "\x10\x07\x3a\x02\x08\x01")
      << "step 7, session_log.status = START";
}

TEST(WriteTensorboard, AMissingFolderIsAnError) {
  const TemporaryFolder folder;
  EXPECT_EQ(caught([&] { write_tensorboard(folder.path("missing"), std::nullopt); }).code(),
            ErrorCode::kBadFile);
}

TEST(WriteTensorboard, ARecoveryDiscardsTheLostSteps) {
  const TemporaryFolder folder;
  const Callback callback = write_tensorboard(folder.path(), std::nullopt);
  callback.on_recovery({"regroup", "process 1 was killed", 6, 2, 3});
  EXPECT_EQ(events_in(event_files(folder).at(0)).at(2), "\x10\x07\x3a\x02\x08\x01")
      << "step 7, session_log.status = START";
}

}  // namespace
}  // namespace millrace
