#include "millrace/base/port_range.h"

#include <fmt/format.h>

#include <charconv>
#include <cstdlib>
#include <cstring>

#include "millrace/base/host_name.h"
#include "millrace/base/text.h"

namespace millrace {

std::vector<int> PortRange::candidates() const {
  std::vector<int> ports;
  for (int port = last; port >= first; --port) {
    ports.push_back(port);
  }
  return ports;
}

Error PortRange::exhausted() const {
  return Error(ErrorCode::kInvalidArgument,
               fmt::format("no port from {} to {} is free on {}; widen the range to at least one "
                           "port per process of a host, plus two",
                           first, last, own_host_name()))
      .at_key(kPortsVariable);
}

std::optional<PortRange> parse_port_range(const char* text) {
  if (text == nullptr || *text == '\0') {
    return std::nullopt;
  }
  PortRange range;
  const char* end = text + std::strlen(text);
  const char* stop = std::from_chars(text, end, range.first).ptr;
  if (*stop == '-') {
    stop = std::from_chars(stop + 1, end, range.last).ptr;
  }
  if (stop != end || range.first < 1 || range.last < range.first || range.last > 65535) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("expected a range of ports such as 29600-29609, found {}", in_quotes(text)))
        .at_key(kPortsVariable);
  }
  return range;
}

std::optional<PortRange> allowed_ports() { return parse_port_range(std::getenv(kPortsVariable)); }

std::string firewall_remedy() {
  if (const std::optional<PortRange> range = allowed_ports()) {
    return fmt::format("open TCP ports {} to {} between the hosts", range->first, range->last);
  }
  return fmt::format(
      "open a range of TCP ports between the hosts and name it, as in {}=29600-29609",
      kPortsVariable);
}

}  // namespace millrace
