// Whether GPUs may compute float32 in TF32. Runs follow libtorch's settings, which belong to the
// user and to the whole process. Change them only while no rank computes.
#pragma once

#include <array>

namespace millrace {

// The at::Float32Precision of matrix products, convolutions and recurrent layers.
using Float32Mode = std::array<int, 3>;

Float32Mode float32_mode();  // with inherited settings resolved
void set_float32_mode(const Float32Mode& mode);

// While this lives, float32 has all its 24 bits, as comparisons with a reference need. Scopes
// of several threads may overlap.
class ExactFloat32 {
 public:
  ExactFloat32();
  ~ExactFloat32();
  ExactFloat32(const ExactFloat32&) = delete;
  ExactFloat32& operator=(const ExactFloat32&) = delete;
};

// Whether an ExactFloat32 lives. Kernels then also draw the CPU's dropout masks. Any thread.
bool exact_kernels();

}  // namespace millrace
