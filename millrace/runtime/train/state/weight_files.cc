#include "millrace/runtime/train/state/weight_files.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <string>
#include <vector>

#include "millrace/base/file.h"
#include "millrace/base/host_name.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

using WeightChecksums = std::map<std::string, uint32_t>;

uint32_t checksum_in_chunks(const at::Tensor& tensor) {
  constexpr int64_t kChunkBytes = 8 << 20;
  if (tensor.numel() == 0) {
    return 0;
  }
  const at::Tensor rows = tensor.is_contiguous() ? tensor.view({-1}) : tensor;
  const int64_t row_bytes = rows.numel() / rows.size(0) * rows.element_size();
  const int64_t step = std::max<int64_t>(1, kChunkBytes / row_bytes);
  uint32_t sum = 0;
  for (int64_t row = 0; row < rows.size(0); row += step) {
    const at::Tensor chunk = rows.slice(0, row, row + step);
    const at::Tensor dense = chunk.cpu().contiguous();
    sum = crc32_of(dense.const_data_ptr(), dense.nbytes(), sum);
    release_pages(chunk);
  }
  return sum;
}

// How this process's weights differ from process 0's; empty if they do not.
std::string weight_difference(const WeightChecksums& own, const WeightChecksums& first) {
  const auto name = &WeightChecksums::value_type::first;
  if (!std::ranges::equal(own, first, {}, name, name)) {
    return "different parameters than process 0; build the same model in every process, from the "
           "same weight files";
  }
  std::vector<std::string> names;
  for (const auto& [each, sum] : own) {
    if (sum != first.at(each)) {
      names.push_back(each);
    }
  }
  if (names.empty()) {
    return "";
  }
  return fmt::format(
      "other values of {}{} than process 0; one of the two copies is damaged or outdated, so give "
      "all hosts the same weight files",
      names.front(), names.size() > 1 ? fmt::format(" and {} more", names.size() - 1) : "");
}

}  // namespace

void check_same_weights(World& world, const StateDict& weights) {
  WeightChecksums own;
  for (const auto& [name, tensor] : weights) {
    own[name] = checksum_in_chunks(tensor);
  }
  const std::string difference = weight_difference(own, broadcast(world, own, kPatienceS));
  const std::string conflict = difference.empty()
                                   ? ""
                                   : fmt::format("process {} on host {} has read {}",
                                                 world.process(), own_host_name(), difference);
  for (const std::string& each : all_gather(world, conflict, kPatienceS)) {
    if (!each.empty()) {
      throw Error(ErrorCode::kInvalidArgument, each);
    }
  }
}

void check_same_mapped_weights(World& world, const Model& model) {
  StateDict mapped;
  for (const auto& [name, tensor] : model.converted->tensors) {
    if (is_mapped(tensor.value)) {
      mapped[name] = tensor.value;
    }
  }
  check_same_weights(world, mapped);
}

}  // namespace millrace
