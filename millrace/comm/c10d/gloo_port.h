// Makes a Gloo device listen at a chosen port. Gloo's own interface offers only ephemeral ones.
#pragma once

#include "millrace/base/port_range.h"
#include "millrace/comm/c10d/gloo_group.h"

namespace millrace {

// Moves the listener of a TCP device that has not been used yet to a free port of `range`. Throws
// Error(kInvalidArgument) if there is none.
void move_to_port(const GlooDevice& device, const PortRange& range);

}  // namespace millrace
