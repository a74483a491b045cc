// The formats in which kernels read and write numbers. They always compute in float32.
#pragma once

namespace millrace::kernels {

enum class FloatFormat { kFloat32, kBfloat16, kFloat16 };

}  // namespace millrace::kernels
