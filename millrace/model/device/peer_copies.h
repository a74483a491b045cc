// Keeps copies between two GPUs right. Under an IOMMU or PCIe ACS, a direct copy can deliver zeros
// without an error. Any thread.
#pragma once

#include <c10/core/Device.h>

namespace millrace {

// Whether direct copies between two CUDA devices deliver a pattern, in both directions. The first
// call for a pair tries that, waits for this thread's streams on both, and warns if it fails.
// Throws Error(kTimeout).
bool copies_directly(at::Device one, at::Device other);

// From now on, a copy between two CUDA devices passes through host memory unless
// copies_directly(). This wraps libtorch's aten::copy_ for the whole process, so it also holds for
// Tensor::to(), for autograd and for Python. CUDA must be initialized.
void guard_peer_copies();

}  // namespace millrace
