// When the owner of some weights exchanges them through their readers. Each reader then gets one
// part, and passes it on to the others. Gradients take the opposite way. The runtime and the
// simulator both decide by this.
#pragma once

#include <cstdint>

namespace millrace {

// `shared_bytes` are those of all owners' weights that the same ranks read. `readers` does not
// count the owner.
inline bool is_relayed(int64_t owned_bytes, int64_t shared_bytes, int64_t readers) {
  constexpr int64_t kLeastSentBytes = 1 << 20;  // below it, the further messages cost more
  const int64_t sent_bytes = owned_bytes * readers;
  return sent_bytes > 2 * shared_bytes && sent_bytes > kLeastSentBytes;
}

// The bytes at which a message of weights or gradients is complete.
inline constexpr int64_t kWeightMessageBytes = 1 << 20;

}  // namespace millrace
