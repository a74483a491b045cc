// Frames as TLS records: what a neighbour on the network sees, and what it can change.
#include "millrace/comm/sealed_frames.h"

#include <gmock/gmock.h>

#include "tests/comm/sealing.h"

namespace millrace {
namespace {

std::string repeated_word(std::size_t size) {
  std::string text;
  while (text.size() < size) {
    text += "private " + std::to_string(text.size());
  }
  return text.substr(0, size);
}

TEST(SealedFrames, PayloadsOfAnySizeArriveAndAreNotReadable) {
  TlsEnds ends;
  ASSERT_TRUE(ends.shake_hands());
  constexpr std::size_t kFirst = kSealedPieceBytes - kFrameHeaderBytes;
  PayloadReader reader;
  for (const std::size_t size : {std::size_t{0}, Frame::kInlineBytes, Frame::kInlineBytes + 1,
                                 kFirst, kFirst + 1, kFirst + 2 * kSealedPieceBytes}) {
    for (const std::string& message : ends.seal_note(repeated_word(size))) {
      EXPECT_EQ(message.find("private"), std::string::npos);
      reader.read(ends.server, message + std::string(100, '\0'));
    }
    EXPECT_TRUE(reader.payloads.back() == repeated_word(size)) << size;
  }
  EXPECT_EQ(reader.payloads.size(), 6U);
}

TEST(SealedFrames, EveryFlippedBitIsRejected) {
  const std::size_t size = [] {
    TlsEnds ends;
    ends.shake_hands();
    return ends.seal_note("some text").front().size();
  }();
  for (std::size_t position = 0; position < size; ++position) {
    TlsEnds ends;
    ends.shake_hands();
    std::string message = ends.seal_note("some text").front();
    message[position] = static_cast<char>(message[position] ^ (1 << position % 8));
    EXPECT_THROW(PayloadReader().read(ends.server, message), TlsError) << position;
  }
}

TEST(SealedFrames, RepeatedSkippedShortenedAndForeignMessagesAreRejected) {
  for (int fault = 0; fault < 4; ++fault) {
    TlsEnds ends;
    TlsEnds others;  // with the same secret
    ASSERT_TRUE(ends.shake_hands() && others.shake_hands());
    const std::string text = repeated_word(3 * kSealedPieceBytes);
    const std::vector<std::string> own = ends.seal_note(text);
    const std::vector<std::string> wrong = {own[0], own[2], own[1].substr(0, own[1].size() - 1),
                                            others.seal_note(text)[1]};
    PayloadReader reader;
    reader.read(ends.server, own[0]);
    EXPECT_THROW(reader.read(ends.server, wrong[fault]), TlsError) << fault;
    EXPECT_TRUE(reader.payloads.empty());
  }
}

TEST(TlsSession, BothEndsLearnThatTheirSecretsDiffer) {
  const auto other_secret =
      ::testing::Throws<TlsError>(::testing::Property(&TlsError::is_other_secret, true));
  TlsEnds ends("a", "b");
  EXPECT_THAT([&] { TlsEnds::pass(ends.client, ends.server); }, other_secret);
  EXPECT_THAT([&] { TlsEnds::pass(ends.server, ends.client); }, other_secret);
}

// Each short record counts as a full one.
TEST(TlsSession, ALongConnectionUpdatesItsKey) {
  TlsEnds ends;
  ASSERT_TRUE(ends.shake_hands());
  constexpr std::size_t kRecordBytes = 23;
  int updates = 0;
  for (int i = 0; i < 70'000; ++i) {
    ends.client.write("x");
    const std::string records = ends.client.take_output();
    updates += records.size() > kRecordBytes ? 1 : 0;
    ends.server.set_input(records);
    char plain = 0;
    ASSERT_EQ(ends.server.read({&plain, 1}), 1U);
    ASSERT_EQ(plain, 'x');
  }
  EXPECT_EQ(updates, 1);
}

}  // namespace
}  // namespace millrace
