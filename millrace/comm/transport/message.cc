#include "millrace/comm/transport/message.h"

#include <fmt/format.h>

#include <algorithm>
#include <vector>

#include "millrace/base/dtypes.h"
#include "millrace/base/text.h"
#include "millrace/core/action.h"

namespace millrace {
namespace {

std::string dtype_name(uint8_t dtype) {
  const DtypeEntry* found = find_dtype_entry(&DtypeEntry::number, int{dtype});
  return found != nullptr ? std::string(found->name) : fmt::format("dtype {}", dtype);
}

}  // namespace

std::string to_string(const MessageTag& tag) {
  if (tag.kind < kFirstEngineKind) {
    return fmt::format("{} of stage {}, microbatch {}{}",
                       to_string(static_cast<ActionKind>(tag.kind)), tag.stage, tag.microbatch,
                       tag.tensor == 0 ? "" : fmt::format(", tensor {}", tag.tensor));
  }
  if (tag.kind == kRuleMessage) {
    return fmt::format("exchange rule message {} of stage {}", tag.tensor, tag.stage);
  }
  return fmt::format("message kind {}, stage {}, number {}", tag.kind, tag.stage, tag.microbatch);
}

std::string to_string(const Fingerprint& fingerprint) {
  if (fingerprint.dtype == Fingerprint::kNoTensor) {
    return "no tensor";
  }
  if (fingerprint.dtype == Fingerprint::kBarrier) {
    return "a barrier";
  }
  const std::size_t num_sizes =
      std::min<std::size_t>(fingerprint.num_dimensions, fingerprint.sizes.size());
  std::vector<std::string> sizes;
  for (std::size_t i = 0; i < num_sizes; ++i) {
    sizes.push_back(std::to_string(fingerprint.sizes[i]));
  }
  if (fingerprint.num_dimensions > num_sizes) {
    sizes.back() += fmt::format(" in {} dimensions", fingerprint.num_dimensions - num_sizes + 1);
  }
  return fmt::format("{} [{}]", dtype_name(fingerprint.dtype), join(sizes, ", "));
}

}  // namespace millrace
