// The status of a running script with workers. Its supervisor gives it to the same user's processes
// on this machine, and to nobody over the network. docs/formats.md lists its keys.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "millrace/base/descriptor.h"
#include "millrace/base/document.h"

namespace millrace {

class StatusServer {
 public:
  StatusServer();  // throws Error(kInternal)

  int fd() const { return listener_.get(); }  // readable while somebody asks
  // Answers one who asks, if there is any.
  void answer(const std::function<Value()>& status) const;

 private:
  Descriptor listener_;
};

// Asks this user's supervisors. One that does not answer within a few seconds gives an empty
// object.
std::vector<Value> running_jobs();

// One of them, for people.
std::string describe_job(const Value& status);

// Such as "941 Mbit/s, 0.2 ms round trip". `latency_s` is one way.
std::string format_link(double bytes_per_s, double latency_s);
// Such as "40 s" or "30 min".
std::string format_duration(double seconds);

}  // namespace millrace
