// Measures what this machine can do at most: multiply-adds in matrix products and bytes moved
// between memory and processor. Profiles say by it what share of the machine a layer used;
// `millrace doctor --measure` prints it.
//
// Every rank is a thread with no threads inside its operations, as in training.
#pragma once

#include <c10/core/Device.h>
#include <c10/core/ScalarType.h>

#include <cstdint>

namespace millrace {

// Most FLOPs a second (two a multiply-add) of one rank while `ranks` of them multiply square
// matrices that fit into the caches: over several sizes, each one's median of repeats. Takes about
// `seconds`, at least one product a size. `dtype`: float32 or float64.
double measure_gemm_flops_per_s(int ranks, at::ScalarType dtype, double seconds);

// FLOPs a second of matrix products over all of about `seconds`, so that a CPU quota and
// other programs count. On the CPU it uses so many intra-op threads.
double measure_sustained_flops_per_s(c10::Device device, int threads, double seconds,
                                     at::ScalarType dtype = at::kFloat);

// FLOPs of the same products per second of one thread's processor time, which a quota and other
// programs do not change.
double measure_flops_per_processor_s();

// The time in which this thread launches one operator on the device; 0 on the CPU.
double measure_launch_s(c10::Device device);

// Bytes a second, read and written ones together, at which `ranks` threads copy an array of
// `array_bytes` each to another one, all threads together. Takes about `seconds` beside the time
// that the system needs to hand out the memory.
double measure_copy_bytes_per_s(int ranks, int64_t array_bytes, double seconds);

// An array so large that what `ranks` threads copy does not fit into the caches: 64 to 128 MiB,
// since a virtual machine may report a cache of which it has but a part.
int64_t array_beyond_caches(int ranks);

}  // namespace millrace
