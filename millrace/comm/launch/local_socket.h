// Abstract Unix sockets that carry JSON messages between one user's processes on this machine. They
// leave no file behind. Such a socket has no permissions, so both sides check the other's user.
#pragma once

#include <sys/types.h>

#include <optional>
#include <string>
#include <vector>

#include "millrace/base/descriptor.h"
#include "millrace/base/document.h"

namespace millrace {

// Throws Error(kInternal).
Descriptor listen_locally(const std::string& name);
// The names of the listening sockets that start with `prefix`, of any user.
std::vector<std::string> local_sockets(const std::string& prefix);

// These two do not wait. The result is open only if the other side is the process `peer`, or
// without that, belongs to this user.
Descriptor accept_locally(const Descriptor& listener, std::optional<pid_t> peer = std::nullopt);
Descriptor connect_locally(const std::string& name);

// Attaches the descriptor `fd`, unless it is negative. A peer that has ended gets nothing.
void send_message(const Descriptor& connection, const Value& value, int fd = -1);
// Returns the next message, or nothing after `wait_s`. The end of the connection is a message whose
// root is null. Throws what parse_json() throws.
std::optional<Document> receive_message(const Descriptor& connection, double wait_s = 0);

}  // namespace millrace
