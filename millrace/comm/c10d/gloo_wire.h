// The wire over c10d's Gloo: TCP between the processes of a world, on CPUs.
#pragma once

#include <functional>
#include <memory>

#include "millrace/comm/c10d/store.h"
#include "millrace/comm/wire.h"

namespace millrace {

// Makes a reduction of member `index` of `size` processes, who alone meet at this store.
using MakeReduction = std::function<std::unique_ptr<NativeReduction>(
    c10::intrusive_ptr<c10d::Store> store, int index, int size)>;

// Blocks until every process of `place` has joined, at most `timeout_s`. `make_reduction`: for
// Wire::native(), where that is not to be Gloo's own. Throws what rendezvous() throws; kTimeout or
// kPeerLost when connections between processes cannot be made.
std::unique_ptr<Wire> join_gloo(const WorldPlace& place, const PortExchange& ports,
                                double timeout_s, MakeReduction make_reduction = {});

}  // namespace millrace
