// An event file is a sequence of TFRecords, each holding one `Event` protocol buffer. Field numbers
// are those of TensorBoard's event.proto and summary.proto.
#include "millrace/core/report/tensorboard.h"

#include <fmt/format.h>
#include <unistd.h>

#include <bit>
#include <cerrno>
#include <chrono>
#include <filesystem>
#include <fstream>
#include <memory>
#include <string_view>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/host_name.h"

namespace millrace {
namespace {

constexpr int kEventWallTime = 1;
constexpr int kEventStep = 2;
constexpr int kEventFileVersion = 3;
constexpr int kEventSummary = 5;
constexpr int kEventSessionLog = 7;
constexpr int kSummaryValue = 1;
constexpr int kValueTag = 1;
constexpr int kValueSimpleValue = 2;
constexpr int kSessionLogStatus = 1;
constexpr uint64_t kStatusStart = 1;

enum class WireType { kVarint = 0, kFixed64 = 1, kBytes = 2, kFixed32 = 5 };

template <typename Unsigned>
std::string little_endian(Unsigned value) {
  std::string bytes;
  for (std::size_t i = 0; i < sizeof(value); ++i) {
    bytes += static_cast<char>((value >> (8 * i)) & 0xFFU);
  }
  return bytes;
}

std::string varint(uint64_t value) {
  std::string bytes;
  for (; value >= 0x80; value >>= 7) {
    bytes += static_cast<char>((value & 0x7FU) | 0x80U);
  }
  return bytes + static_cast<char>(value);
}

std::string proto_field(int number, WireType type, const std::string& encoded) {
  return varint(static_cast<uint64_t>(number) * 8 + static_cast<uint64_t>(type)) + encoded;
}

// A string or a nested message.
std::string bytes_field(int number, const std::string& bytes) {
  return proto_field(number, WireType::kBytes, varint(bytes.size()) + bytes);
}

// One entry of a Summary message.
std::string scalar_entry(const char* tag, double value) {
  const std::string bits = little_endian(std::bit_cast<uint32_t>(static_cast<float>(value)));
  return bytes_field(kSummaryValue, bytes_field(kValueTag, tag) +
                                        proto_field(kValueSimpleValue, WireType::kFixed32, bits));
}

// CRC-32C (Castagnoli), rotated and offset as TFRecord requires.
uint32_t masked_crc32c(std::string_view bytes) {
  uint32_t crc = 0xFFFFFFFFU;
  for (const char byte : bytes) {
    crc ^= static_cast<unsigned char>(byte);
    for (int bit = 0; bit < 8; ++bit) {
      crc = (crc >> 1) ^ ((crc & 1U) * 0x82F63B78U);
    }
  }
  return std::rotr(~crc, 15) + 0xA282EAD8U;
}

int64_t unix_time_us() {
  const auto now = std::chrono::system_clock::now().time_since_epoch();
  return std::chrono::duration_cast<std::chrono::microseconds>(now).count();
}

// TensorBoard reads files in the order of their names. The microseconds keep that order for a run
// that is resumed within a second.
std::string event_file_name() {
  const int64_t now = unix_time_us();
  return fmt::format("events.out.tfevents.{:010}.{:06}.{}.{}", now / 1'000'000, now % 1'000'000,
                     own_host_name(), ::getpid());
}

class EventFile {
 public:
  explicit EventFile(std::string path) : path_(std::move(path)), file_(path_, std::ios::binary) {
    check();
  }

  // `content` is the encoded field that says what happened. Each record is flushed.
  void write(int64_t step, const std::string& content) {
    const double wall_time = static_cast<double>(unix_time_us()) / 1e6;
    const std::string event =
        proto_field(kEventWallTime, WireType::kFixed64,
                    little_endian(std::bit_cast<uint64_t>(wall_time))) +
        proto_field(kEventStep, WireType::kVarint, varint(static_cast<uint64_t>(step))) + content;
    const std::string length = little_endian<uint64_t>(event.size());
    file_ << length << little_endian(masked_crc32c(length)) << event
          << little_endian(masked_crc32c(event)) << std::flush;
    check();
  }

  // A START event makes TensorBoard discard all earlier events from its step on.
  void start_at(int64_t step) {
    write(step, bytes_field(kEventSessionLog, proto_field(kSessionLogStatus, WireType::kVarint,
                                                          varint(kStatusStart))));
  }

 private:
  void check() const {
    if (!file_) {
      throw_write_error(path_, errno);
    }
  }

  std::string path_;
  std::ofstream file_;
};

}  // namespace

Callback write_tensorboard(const std::string& run_dir, std::optional<int64_t> resumed_step) {
  const auto file =
      std::make_shared<EventFile>((std::filesystem::path(run_dir) / event_file_name()).string());
  file->write(0, bytes_field(kEventFileVersion, "brain.Event:2"));
  // A new run writes a START too, because TensorBoard's server does not treat the first one of a
  // folder as a restart.
  file->start_at(resumed_step ? *resumed_step + 1 : 0);

  Callback callback;
  callback.on_step = [file](const StepEvent& event) {
    std::string summary = scalar_entry("train/loss", event.loss) +
                          scalar_entry("train/learning_rate", event.lr) +
                          scalar_entry("train/samples_per_s", event.samples_per_s);
    if (event.gradient_norm) {
      summary += scalar_entry("train/gradient_norm", *event.gradient_norm);
    }
    file->write(event.step, bytes_field(kEventSummary, summary));
  };
  callback.on_eval = [file](const EvalEvent& event) {
    std::string summary = scalar_entry("test/loss", event.loss);
    if (event.rmse) {
      summary += scalar_entry("test/rmse", *event.rmse);
    } else if (event.predictions > 0) {
      summary += scalar_entry("test/accuracy", event.accuracy);
    }
    if (event.validation) {
      summary += scalar_entry("validation/loss", event.validation->loss);
      summary += scalar_entry("validation/accuracy", event.validation->accuracy);
    }
    file->write(event.step, bytes_field(kEventSummary, summary));
  };
  callback.on_recovery = [file](const RecoveryEvent& event) { file->start_at(event.step + 1); };
  return callback;
}

}  // namespace millrace
