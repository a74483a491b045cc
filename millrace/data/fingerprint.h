// Builds the value of Dataset::fingerprint(): a 64-bit digest that is equal on every machine. It
// detects accidents, not forgery.
#pragma once

#include <fmt/format.h>

#include <cstdint>
#include <string>
#include <string_view>

#include "millrace/base/random.h"

namespace millrace::internal {

class DataDigest {
 public:
  explicit DataDigest(std::string_view kind) : key_(RandomKey(0).with(kind)) {}

  void add(int64_t number) { key_ = key_.with(static_cast<uint64_t>(number)); }
  void add(std::string_view bytes) { key_ = key_.with(bytes); }

  // Like add() of the bytes of piece(0), piece(1), ..., whose sizes are multiples of 8.
  template <typename Piece>
  void add_pieces(std::size_t count, const Piece& piece) {
    uint64_t total_bytes = 0;
    for (std::size_t i = 0; i < count; ++i) {
      const std::string_view bytes = piece(i);
      key_ = key_.with_piece(bytes);
      total_bytes += bytes.size();
    }
    key_ = key_.with_text_end(total_bytes);
  }

  // Adds `size` and the content: all of it if it fits in `blocks` (2 or more) blocks of 4 KiB,
  // otherwise that many blocks, evenly spaced from start to end. read(offset, count, out) copies.
  template <typename Read>
  void add_sampled(int64_t size, int64_t blocks, const Read& read) {
    constexpr int64_t kBlockBytes = 4096;
    add(size);
    const bool whole = size <= blocks * kBlockBytes;
    std::string block(static_cast<std::size_t>(whole ? size : kBlockBytes), '\0');
    const int64_t last = size - std::ssize(block);
    for (int64_t i = 0; size > 0 && i < (whole ? 1 : blocks); ++i) {
      read(last * i / (blocks - 1), std::ssize(block), block.data());
      add(block);
    }
  }

  std::string hex() const { return fmt::format("{:016x}", key_.value()); }

 private:
  RandomKey key_;
};

}  // namespace millrace::internal
