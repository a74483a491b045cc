#include "millrace/model/kernels/threads.h"

#include <algorithm>

namespace millrace::kernels {

void for_ranges(const Threads& threads, const Work& work,
                const std::function<void(WorkRange)>& visit) {
  constexpr double kMinRangeFlops = 1e6;
  const int64_t units = (work.items + work.alignment - 1) / work.alignment;
  const auto parts = static_cast<int64_t>(
      std::min(static_cast<double>(std::min(threads.count, units)),
               static_cast<double>(work.items) * work.item_flops / kMinRangeFlops));
  if (parts <= 1) {
    visit({0, 0, work.items});
    return;
  }
  const auto start = [&](int64_t index) {
    return std::min(work.items, units * index / parts * work.alignment);
  };
  threads.run(parts, [&](int64_t index) {
    visit({index, start(index), start(index + 1) - start(index)});
  });
}

}  // namespace millrace::kernels
