#include "millrace/comm/control/proof.h"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <openssl/hmac.h>

#include <array>

#include "millrace/base/error.h"

namespace millrace {

std::string secret_proof(const std::string& secret, const std::string& statement) {
  std::array<unsigned char, EVP_MAX_MD_SIZE> digest{};
  unsigned int size = 0;
  if (::HMAC(::EVP_sha256(), secret.data(), static_cast<int>(secret.size()),
             reinterpret_cast<const unsigned char*>(statement.data()), statement.size(),
             digest.data(), &size) == nullptr) {
    throw Error(
        ErrorCode::kUnsupported,
        "OpenSSL cannot compute HMAC-SHA256, which joining a job needs; check its configuration");
  }
  return {reinterpret_cast<const char*>(digest.data()), size};
}

bool is_secret_proof(const std::string& proof, const std::string& secret,
                     const std::string& statement) {
  const std::string expected = secret_proof(secret, statement);
  return proof.size() == expected.size() &&
         ::CRYPTO_memcmp(proof.data(), expected.data(), expected.size()) == 0;
}

}  // namespace millrace
