// The format of what a Wire carries. Pure functions of bytes, without libtorch.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/comm/transport/message.h"

namespace millrace {

// What goes ahead of a tensor: who, what, which shape. Plain bytes of one layout on all machines of
// a world (compared when they join). A small tensor travels inside.
struct Frame {
  static constexpr std::size_t kBytes = 1024;
  static constexpr std::size_t kInlineBytes = 896;
  static constexpr uint64_t kMaxPayloadBytes = uint64_t{64} << 30;
  static constexpr uint32_t kMagic = 0x4d52'4633;

  enum class Kind : uint8_t {
    kMessage,  // between ranks
    kNote,     // between processes: text
    kAbort,    // a failure, as text
    kBye,      // the last frame of a process that ends well
  };

  // What the tensor of a message is; see joined/device_transfers.h.
  enum class Content : uint8_t {
    kTensor,        // the message itself
    kDeviceHeader,  // announces a tensor that a device backend carries
    kDeviceReply,   // answers such a header
  };

  uint32_t magic = kMagic;
  Kind kind = Kind::kMessage;
  uint8_t tag_kind = 0;
  uint8_t dtype = Fingerprint::kNoTensor;
  uint8_t num_dimensions = 0;
  int32_t from_rank = 0;
  int32_t to_rank = 0;
  int32_t stage = 0;
  int32_t tensor = 0;
  int32_t to_stage = 0;
  uint32_t slot = 0;  // of a payload whose place the receiver may know beforehand, see expect()
  int64_t microbatch = 0;
  std::array<int64_t, 6> sizes{};
  uint64_t sequence = 0;  // of frames from this process to that one, from 0
  uint64_t bytes = 0;     // of the payload
  double sent_s = 0;      // when it was queued, by the sender's clock
  uint16_t lane = 0;
  Content content = Content::kTensor;
  alignas(16) std::array<std::byte, kInlineBytes> inlined;

  bool is_inline() const { return bytes <= kInlineBytes; }
  MessageTag tag() const { return {tag_kind, stage, microbatch, tensor, to_stage, lane}; }
  Fingerprint fingerprint() const { return {dtype, num_dimensions, sizes}; }
};
static_assert(sizeof(Frame) <= Frame::kBytes);
inline constexpr std::size_t kFrameHeaderBytes = offsetof(Frame, inlined);

// What two builds must agree on to understand each other's frames.
std::string frame_layout();

// The frame at the start of `bytes`, with its payload if that is inlined. Throws kPeerLost unless
// the frame is complete, of a known kind, within the size limit, and its shape fits its payload.
Frame parse_frame(std::span<const std::byte> bytes);

// Several texts as one, each behind its length. unpack_texts() throws kPeerLost if a length exceeds
// the bytes that follow.
std::string pack_texts(const std::vector<std::string>& texts);
std::vector<std::string> unpack_texts(std::string_view bytes);

}  // namespace millrace
