// One end of a TLS 1.3 connection whose pre-shared key is the job's secret, by OpenSSL. It does no
// I/O: the caller carries its records. For one thread at a time.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "millrace/base/error.h"

struct ssl_st;

namespace millrace {

// The other end's bytes are no valid records of this session. The session is of no further use.
class TlsError : public Error {
 public:
  TlsError(const std::string& reason, bool is_other_secret)
      : Error(ErrorCode::kPeerLost, "TLS: " + reason), is_other_secret_(is_other_secret) {}
  bool is_other_secret() const { return is_other_secret_; }

 private:
  bool is_other_secret_;
};

class TlsSession {
 public:
  enum class Role : uint8_t { kClient, kServer };

  // A client's first records are in its output at once. Throws kUnsupported if OpenSSL's
  // configuration forbids what this needs.
  TlsSession(Role role, const std::string& secret);

  // Replaces the records to be read. They are not copied, and may end within a record.
  void set_input(std::string_view records);
  // Decrypts as much of the input as fits, and returns the number of bytes. It takes no record that
  // it does not need, and returns no byte of one that is not authentic. Throws TlsError.
  std::size_t read(std::span<char> plain);
  // Continues the handshake with the input, as read() does too. Returns whether it is complete.
  bool shake_hands();

  // Appends records to the output. The handshake must be complete.
  void write(std::string_view plain);
  // The records that wait to be sent. After a TlsError they tell the other end of it.
  std::size_t output_bytes() const;
  void take_output(void* destination);  // all output_bytes()
  std::string take_output();

 private:
  void check(int result);

  std::unique_ptr<std::string> key_;  // OpenSSL keeps its address
  std::unique_ptr<ssl_st, void (*)(ssl_st*)> ssl_;
  uint64_t bytes_under_key_ = 0;
};

}  // namespace millrace
