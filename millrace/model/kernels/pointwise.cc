#include "millrace/model/kernels/pointwise.h"

namespace millrace::kernels {

int64_t reduced_width(std::span<const PointwiseValue> program) {
  for (const PointwiseValue& value : program) {
    if (const auto* reduction = std::get_if<RowReduction>(&value.source)) {
      return reduction->width;
    }
  }
  return 0;
}

}  // namespace millrace::kernels
