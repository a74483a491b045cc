#include "millrace/comm/tls_session.h"

#include <openssl/err.h>
#include <openssl/sha.h>
#include <openssl/ssl.h>

#include <algorithm>

namespace millrace {
namespace {

constexpr std::string_view kKeyIdentity = "millrace";
// RFC 8446, section 5.5, limits the records under one key, and OpenSSL leaves the update to us.
constexpr uint64_t kMostBytesUnderKey = uint64_t{1} << 30;

std::string last_tls_reason() {
  const char* reason = ::ERR_reason_error_string(::ERR_peek_last_error());
  return reason == nullptr ? "the connection was closed" : reason;
}

void require_tls(bool succeeded) {
  if (!succeeded) {
    throw Error(ErrorCode::kUnsupported,
                "OpenSSL cannot set up TLS 1.3, which the processes of a job need (" +
                    last_tls_reason() + "); check its configuration");
  }
}

unsigned int server_key(SSL* ssl, const char* /*identity*/, unsigned char* key,
                        unsigned int /*room*/) {
  const auto& own = *static_cast<const std::string*>(SSL_get_app_data(ssl));
  std::ranges::copy(own, key);
  return static_cast<unsigned int>(own.size());
}

unsigned int client_key(SSL* ssl, const char* /*hint*/, char* identity,
                        unsigned int /*identity_room*/, unsigned char* key, unsigned int room) {
  *std::ranges::copy(kKeyIdentity, identity).out = '\0';
  return server_key(ssl, identity, key, room);
}

SSL_CTX* new_tls_context() {
  SSL_CTX* context = ::SSL_CTX_new(::TLS_method());
  // With one group, a handshake is always three messages.
  require_tls(context != nullptr && SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION) == 1 &&
              ::SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") == 1 &&
              SSL_CTX_set1_groups_list(context, "P-256") == 1 &&
              ::SSL_CTX_set_num_tickets(context, 0) == 1);
  ::SSL_CTX_set_psk_client_callback(context, client_key);
  ::SSL_CTX_set_psk_server_callback(context, server_key);
  return context;
}

SSL* new_tls_connection() {
  static SSL_CTX* const context = new_tls_context();  // threads may use it while the process exits
  return ::SSL_new(context);
}

// A secret may have any length, and a key may not.
std::string key_of_secret(const std::string& secret) {
  std::string key(SHA256_DIGEST_LENGTH, '\0');
  require_tls(::SHA256(reinterpret_cast<const unsigned char*>(secret.data()), secret.size(),
                       reinterpret_cast<unsigned char*>(key.data())) != nullptr);
  return key;
}

}  // namespace

TlsSession::TlsSession(Role role, const std::string& secret)
    : key_(std::make_unique<std::string>(key_of_secret(secret))),
      ssl_(new_tls_connection(), &::SSL_free) {
  require_tls(ssl_ != nullptr);
  SSL_set_app_data(ssl_.get(), key_.get());
  ::SSL_set0_wbio(ssl_.get(), ::BIO_new(::BIO_s_mem()));
  set_input("");
  // Only the key can complete a handshake: a client trusts no certificate, and a server has none.
  if (role == Role::kClient) {
    ::SSL_set_verify(ssl_.get(), SSL_VERIFY_PEER, nullptr);
    ::SSL_set_connect_state(ssl_.get());
  } else {
    ::SSL_set_accept_state(ssl_.get());
  }
  shake_hands();
}

void TlsSession::set_input(std::string_view records) {
  BIO* input =
      ::BIO_new_mem_buf(records.empty() ? "" : records.data(), static_cast<int>(records.size()));
  require_tls(input != nullptr);
  BIO_set_mem_eof_return(input, -1);  // more may follow
  ::SSL_set0_rbio(ssl_.get(), input);
}

std::size_t TlsSession::read(std::span<char> plain) {
  std::size_t total = 0;
  for (int result = 1; result == 1 && total < plain.size();) {
    std::size_t count = 0;
    ::ERR_clear_error();
    result = ::SSL_read_ex(ssl_.get(), plain.data() + total, plain.size() - total, &count);
    check(result);
    total += count;
  }
  return total;
}

bool TlsSession::shake_hands() {
  ::ERR_clear_error();
  const int result = ::SSL_do_handshake(ssl_.get());
  check(result);
  return result == 1;
}

void TlsSession::write(std::string_view plain) {
  if (plain.empty()) {
    return;
  }
  ::ERR_clear_error();
  if (bytes_under_key_ > kMostBytesUnderKey) {
    check(::SSL_key_update(ssl_.get(), SSL_KEY_UPDATE_NOT_REQUESTED));
    bytes_under_key_ = 0;
  }
  bytes_under_key_ += std::max<std::size_t>(plain.size(), SSL3_RT_MAX_PLAIN_LENGTH);
  std::size_t count = 0;
  check(::SSL_write_ex(ssl_.get(), plain.data(), plain.size(), &count));
  MILLRACE_CHECK(count == plain.size(), "the TLS handshake is incomplete");
}

std::size_t TlsSession::output_bytes() const {
  return ::BIO_ctrl_pending(::SSL_get_wbio(ssl_.get()));
}

void TlsSession::take_output(void* destination) {
  ::BIO_read(::SSL_get_wbio(ssl_.get()), destination, static_cast<int>(output_bytes()));
}

std::string TlsSession::take_output() {
  std::string records(output_bytes(), '\0');
  take_output(records.data());
  return records;
}

void TlsSession::check(int result) {
  if (result == 1 || ::SSL_get_error(ssl_.get(), result) == SSL_ERROR_WANT_READ) {
    return;
  }
  // A server finds that the keys differ. Its alert depends on OpenSSL's version.
  const int reason = ERR_GET_REASON(::ERR_peek_last_error());
  throw TlsError(last_tls_reason(), reason == SSL_R_BINDER_DOES_NOT_VERIFY ||
                                        reason == SSL_R_SSLV3_ALERT_ILLEGAL_PARAMETER ||
                                        reason == SSL_R_TLSV1_ALERT_DECRYPT_ERROR);
}

}  // namespace millrace
