// The messages between process 0 and the other processes on their control connections. Pure
// functions of bytes, without libtorch.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace millrace {

struct ControlMessage {
  static constexpr std::size_t kMaxBytes = 16 << 20;  // of the texts, with their lengths

  enum class Kind : uint8_t {
    kHeartbeat,
    // Rendezvous.
    kHello,     // number: the process; texts: job, number of processes, frame layout, host,
                // and perhaps a status
    kAccepted,  // number: 1 if process 0 has a status; texts: "1" if tensors are encrypted
    kRefused,   // texts: an error
    kStart,     // texts: the address to use (empty: that of this connection), then all hosts,
                // then all statuses if there is any
    // While a world lasts.
    kConnect,  // number: the process at the other end of the connection that is wanted
    kRequest,  // number: chosen by the sender; texts: see KeyValueStore
    kReply,    // number: the request's; texts: the result
    // Regrouping.
    kProbe,      // process 0 has given the world up
    kReady,      // the sender has given the world up
    kRegrouped,  // generation: the new one; texts: the cause, then the members
    kJoined,     // the sender has joined the new world
    kCommit,     // all members have
    kExcluded,   // texts: why the receiver is no longer a member
    // While a world lasts.
    kData,  // texts: the next bytes of what ControlPlane::send() was given
    // Before a regrouping that adds members.
    kAdmitted,  // number: the receiver's as a member; texts: process 0's address, then all hosts
  };

  Kind kind = Kind::kHeartbeat;
  uint32_t generation = 0;  // of the world that the message is about
  uint32_t number = 0;
  std::vector<std::string> texts{};

  bool operator==(const ControlMessage&) const = default;
};

std::string to_bytes(const ControlMessage& message);

// Removes the first message from `bytes`; nothing if it is still incomplete. Throws kPeerLost as
// soon as the bytes cannot be a message within the size limit.
std::optional<ControlMessage> parse_control_message(std::string_view& bytes);

}  // namespace millrace
