// Proves knowledge of the job's secret without revealing it, by OpenSSL's HMAC-SHA256.
#pragma once

#include <string>

namespace millrace {

std::string secret_proof(const std::string& secret, const std::string& statement);

// Compares in constant time.
bool is_secret_proof(const std::string& proof, const std::string& secret,
                     const std::string& statement);

}  // namespace millrace
