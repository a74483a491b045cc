// Which CPU kernels a run uses, with the schedules that `millrace tune` found (docs/tuning.md).
// Plain values with a JSON form. kernels/tuned.h converts them to and from the kernels' arguments.
#pragma once

#include <array>
#include <bitset>
#include <compare>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>

#include "millrace/base/document.h"
#include "millrace/core/cpu_kernels.h"

namespace millrace {

enum class TunedOperator { kMatmul, kConvForward, kConvInputGradient, kConvWeightGradient };
const char* to_string(TunedOperator op);  // "matmul", "conv-forward", ...

// An operator with its sizes and layouts. kernel_choices.cc names the entries; the rest are 0.
struct KernelTask {
  TunedOperator op = TunedOperator::kMatmul;
  std::array<int64_t, 14> shape{};
  auto operator<=>(const KernelTask&) const = default;
};

// The members of a MatmulSchedule or ConvSchedule, in their order; the rest are 0.
using KernelKnobs = std::array<int64_t, 8>;
using KernelSchedules = std::map<KernelTask, KernelKnobs>;

// What runs the float32 matrix products that have no tuned schedule.
enum class ProductKernel {
  kLibrary,     // libtorch's BLAS
  kVector,      // Millrace's kernel
  kMatrixUnit,  // the same, and large products on AMX
};
const char* to_string(ProductKernel kernel);  // "library", "vector", "amx"

// A set of classes of matrix products, by the indices of core/product_classes.h.
using ProductClasses = std::bitset<64>;

struct KernelChoices {
  CpuKernels setting = CpuKernels::kAuto;
  std::string instruction_set{};
  KernelSchedules schedules{};
  std::optional<ProductKernel> products{};  // plans of earlier releases have none
  ProductClasses library_products{};        // these run on the library, whatever `products` is
  bool operator==(const KernelChoices&) const = default;
};

// Where a model's operators look up their schedules.
struct KernelTuning {
  KernelSchedules schedules{};
  std::function<void(const KernelTask&)> on_lookup{};  // called from every rank's thread
  std::optional<ProductKernel> products{};             // none: the fastest on this machine
  ProductClasses library_products{};                   // as in KernelChoices; needs `products`

  bool is_active() const { return !schedules.empty() || on_lookup != nullptr || products; }
  const KernelKnobs* find(const KernelTask& task) const;  // null: the default schedule
};

// The keys `operator` and `shape` of an object.
KernelTask kernel_task_from(Reader& reader);
Value to_value(const KernelTask& task);

KernelKnobs kernel_knobs_from(Reader reader, TunedOperator op);
Value to_value(const KernelKnobs& knobs, TunedOperator op);

KernelChoices kernel_choices_from(Reader reader);
Value to_value(const KernelChoices& choices);

}  // namespace millrace
