// ProcessGroupGloo, with what it lacks beside ProcessGroupNCCL:
//
// - Its reduce-scatter copies the input and all-reduces it, which sends twice the necessary bytes.
//   Its all-gather fills a temporary of the output's size. Here both are rings of its own sends and
//   receives, which work in place.
// - Sends and receives can be grouped, and abort() closes the connections.
//
// One thread runs the operations in order, whatever the number of members.
#pragma once

#include <memory>

#include "millrace/comm/backend.h"
#include "millrace/comm/c10d/gloo_group.h"

namespace millrace {

// See ConnectBackend. `store` serves this backend alone.
std::shared_ptr<c10d::Backend> connect_gloo_backend(const GlooDevice& device,
                                                    const c10::intrusive_ptr<c10d::Store>& store,
                                                    const BackendPlace& place);

}  // namespace millrace
