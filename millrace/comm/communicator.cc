#include "millrace/comm/communicator.h"

#include <fmt/format.h>

#include <utility>

namespace millrace {

std::vector<at::Tensor> Group::all_gather_views(const at::Tensor& /*tensor*/,
                                                Transfer& /*transfer*/) {
  throw Error(ErrorCode::kInternal, "the ranks of this group do not share memory");
}

void Group::check_broadcast(const at::Tensor& tensor, int root) const {
  if (!tensor.defined() || !tensor.is_contiguous() || root < 0 || root >= std::ssize(ranks())) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format(
            "a broadcast needs a contiguous tensor and a root from 0 to {}, found {} and root {}",
            ranks().size() - 1, to_string(fingerprint_of(tensor)), root));
  }
}

Transfer Communicator::post(std::vector<PostedSend> sends,
                            const std::vector<PostedReceive>& /*receives*/) {
  Transfer transfer;
  for (PostedSend& each : sends) {
    transfer += send(each.to, each.tag, std::move(each.tensor));
  }
  return transfer;
}

Fingerprint fingerprint_of(const at::Tensor& tensor) {
  Fingerprint fingerprint;
  if (!tensor.defined()) {
    fingerprint.dtype = Fingerprint::kNoTensor;
    return fingerprint;
  }
  fingerprint.dtype = static_cast<uint8_t>(tensor.scalar_type());
  fingerprint.num_dimensions = static_cast<uint8_t>(tensor.dim());
  const auto sizes = tensor.sizes();
  for (std::size_t i = 0; i < sizes.size(); ++i) {
    if (i < fingerprint.sizes.size()) {
      fingerprint.sizes[i] = sizes[i];
    } else {
      fingerprint.sizes.back() *= sizes[i];
    }
  }
  return fingerprint;
}

}  // namespace millrace
