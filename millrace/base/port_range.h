// The TCP ports to which the user has restricted Millrace, for a firewall.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/base/error.h"

namespace millrace {

inline constexpr const char* kPortsVariable = "MILLRACE_PORTS";

struct PortRange {
  int first = 0;
  int last = 0;

  // The order in which listeners try them. It descends, so that `first` stays free for a
  // rendezvous whose port must be known in advance.
  std::vector<int> candidates() const;
  // The error for a listener that found none of them free.
  Error exhausted() const;
};

// Parses the variable's value, such as "29600-29609". Null or empty means no restriction. Throws
// Error(kInvalidArgument).
std::optional<PortRange> parse_port_range(const char* text);

// The range of this process's environment.
std::optional<PortRange> allowed_ports();

// What to do about a firewall, for a message.
std::string firewall_remedy();

}  // namespace millrace
