// A Gloo device that listens at a chosen port. libtorch's interface offers only ephemeral ones.
#pragma once

#include <string>

#include "millrace/base/port_range.h"
#include "millrace/comm/c10d/gloo_group.h"

namespace millrace {

// Listens at `address`, on a free port of `range`. Throws Error(kInvalidArgument) if there is none,
// and Gloo's exception if the address is not this host's.
GlooDevice make_gloo_device_in(const std::string& address, const PortRange& range);

}  // namespace millrace
