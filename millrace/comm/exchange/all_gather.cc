#include "millrace/comm/exchange/all_gather.h"

#include <ATen/ops/full.h>

#include <algorithm>
#include <cstdint>
#include <span>

namespace millrace {

at::Tensor all_gather_even(Group& group, const at::Tensor& own, Transfer& transfer) {
  const int64_t members = std::ssize(group.ranks());
  const at::Tensor whole = own.new_empty({members * own.numel()});
  if (own.numel() > 0) {
    transfer += group.backend()->start_all_gather(whole, own.contiguous())->wait();
  }
  return whole.view({members, own.numel()});
}

std::vector<at::Tensor> all_gather_uneven(Group& group, const at::Tensor& own, Transfer& transfer) {
  const at::Tensor counts = all_gather_even(group, at::full({1}, own.numel(), at::kLong), transfer);
  const std::span<const int64_t> sizes(counts.const_data_ptr<int64_t>(), group.ranks().size());
  at::Tensor padded = own;
  if (const int64_t largest = std::ranges::max(sizes); largest > own.numel()) {
    padded = own.new_zeros({largest});
    padded.narrow(0, 0, own.numel()).copy_(own);
  }
  std::vector<at::Tensor> all = all_gather_even(group, padded, transfer).unbind();
  for (std::size_t member = 0; member < all.size(); ++member) {
    all[member] = all[member].narrow(0, 0, sizes[member]);
  }
  return all;
}

}  // namespace millrace
