#include "millrace/comm/inproc/group.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>

#include "millrace/base/text.h"
#include "millrace/comm/device_tensors.h"
#include "millrace/comm/inproc/sum.h"
#include "millrace/core/device_window.h"

namespace millrace {
namespace {

const char* problem_of(const at::Tensor& tensor) {
  if (!tensor.defined()) {
    return "is undefined";
  }
  if (!is_summable(tensor.scalar_type())) {
    return "is of another dtype";
  }
  if (!tensor.is_contiguous()) {
    return "is not contiguous";
  }
  return nullptr;
}

const Contribution& brought(const std::vector<void*>& items, std::size_t member) {
  return *static_cast<const Contribution*>(items[member]);
}

}  // namespace

InprocGroupShared::InprocGroupShared(std::vector<int> ranks, double timeout_s,
                                     const AbortFlag& abort, double spin_s,
                                     ActivityMonitor* activity)
    : ranks_(std::move(ranks)),
      meeting_(ranks_, timeout_s, abort, spin_s, activity),
      contributions_(ranks_.size()) {}

Contribution& InprocGroupShared::contribution(int member, uint64_t sequence) {
  return contributions_[static_cast<std::size_t>(member)][sequence % 2];
}

InprocGroup::InprocGroup(std::shared_ptr<InprocGroupShared> shared, int member)
    : shared_(std::move(shared)), member_(member) {}

const std::vector<void*>& InprocGroup::meet(const Fingerprint& fingerprint, void* item,
                                            Transfer& transfer) {
  double waited_s = 0;
  const auto& items = shared_->meeting().arrive(member_, sequence_++, fingerprint, item, &waited_s);
  transfer.wait_s += waited_s;
  return items;
}

// All members see the same contributions and so come to the same verdict.
void InprocGroup::check_usable(const std::vector<void*>& items,
                               const Fingerprint& fingerprint) const {
  std::vector<std::string> problems;
  for (std::size_t member = 0; member < items.size(); ++member) {
    if (const char* problem = brought(items, member).problem; problem != nullptr) {
      problems.push_back(fmt::format("the tensor of rank {} {}", ranks()[member], problem));
    }
  }
  if (!problems.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a sum over ranks needs contiguous float16, bfloat16, float32 or "
                            "float64 tensors, found {}: {}",
                            to_string(fingerprint), join(problems, "; ")))
        .at_rank(ranks()[static_cast<std::size_t>(member_)]);
  }
}

template <class T>
void InprocGroup::sum_small(const std::vector<void*>& items, at::Tensor& tensor) {
  std::vector<const T*> sources;
  sources.reserve(items.size());
  for (std::size_t member = 0; member < items.size(); ++member) {
    sources.push_back(reinterpret_cast<const T*>(brought(items, member).small.data()));
  }
  sum_into<T>(sources, tensor.numel(), tensor.data_ptr<T>());
}

template <class T>
void InprocGroup::sum_share(const std::vector<void*>& items, int64_t size) {
  // Handles of our own: a member that gives up in the second meeting may free its tensor.
  std::vector<at::Tensor> tensors;
  std::vector<T*> buffers;
  tensors.reserve(items.size());
  buffers.reserve(items.size());
  for (std::size_t member = 0; member < items.size(); ++member) {
    tensors.push_back(brought(items, member).tensor);
    buffers.push_back(tensors.back().data_ptr<T>());
  }
  const Share share = share_of(member_, static_cast<int>(items.size()), size, sizeof(T));
  sum_into_all<T>(buffers, share.begin, share.end);
}

// A meeting after which every member's stream waits for those of the others.
const std::vector<void*>& InprocGroup::meet_with_streams(const at::Tensor& tensor,
                                                         Transfer& transfer) {
  Contribution& own = shared_->contribution(member_, sequence_);
  own.progress = DeviceEvent::record(tensor);
  const std::vector<void*>& items = meet(fingerprint_of(tensor), &own, transfer);
  for (std::size_t member = 0; member < items.size(); ++member) {
    brought(items, member).progress.wait();
  }
  return items;
}

// Every member's tensor, for use until return_tensors().
std::vector<at::Tensor> InprocGroup::borrow_tensors(const at::Tensor& tensor, Transfer& transfer) {
  shared_->contribution(member_, sequence_).tensor = tensor;
  const std::vector<void*>& items = meet_with_streams(tensor, transfer);
  std::vector<at::Tensor> tensors;
  for (std::size_t member = 0; member < items.size(); ++member) {
    tensors.push_back(brought(items, member).tensor);
  }
  return tensors;
}

// Copies between devices are ordered with the streams of both, and those of a host member block.
void InprocGroup::return_tensors(const at::Tensor& tensor, Transfer& transfer) {
  meet_with_streams(tensor, transfer);
  shared_->contribution(member_, sequence_).tensor.reset();
}

// Each member sums its share on its own device and copies the result to all.
void InprocGroup::sum_by_operators(const at::Tensor& tensor, Transfer& transfer) {
  const std::vector<at::Tensor> tensors = borrow_tensors(tensor, transfer);
  const Share share = share_of(member_, static_cast<int>(tensors.size()), tensor.numel(),
                               static_cast<int64_t>(tensor.element_size()));
  for (int64_t begin = share.begin; begin < share.end; begin += kDeviceWindowElements) {
    std::vector<at::Tensor> parts;
    for (const at::Tensor& each : tensors) {
      const at::Tensor flat = each.view({tensor.numel()});
      parts.push_back(flat.narrow(0, begin, std::min(kDeviceWindowElements, share.end - begin)));
    }
    const at::Tensor sum = sum_in_order(parts, tensor.device()).to(tensor.scalar_type());
    for (const at::Tensor& part : parts) {
      part.copy_(sum);
    }
  }
  return_tensors(tensor, transfer);
}

Transfer InprocGroup::broadcast(const at::Tensor& tensor, int root) {
  check_broadcast(tensor, root);
  Transfer transfer;
  const at::Tensor source = borrow_tensors(tensor, transfer)[static_cast<std::size_t>(root)];
  if (member_ != root && tensor.numel() > 0) {
    transfer.bytes = static_cast<int64_t>(tensor.nbytes());
    if (tensor.is_cpu() && source.is_cpu()) {
      std::memcpy(tensor.data_ptr(), source.const_data_ptr(), tensor.nbytes());
    } else {
      tensor.copy_(source);
    }
  }
  return_tensors(tensor, transfer);
  return transfer;
}

Transfer InprocGroup::all_reduce_sum(at::Tensor& tensor) {
  Transfer transfer;
  const Fingerprint fingerprint = fingerprint_of(tensor);
  Contribution& own = shared_->contribution(member_, sequence_);
  own.problem = problem_of(tensor);
  own.needs_operators =
      own.problem == nullptr &&
      (!tensor.is_cpu() || accumulation_dtype(tensor.scalar_type()) != tensor.scalar_type());
  const std::size_t bytes = own.problem == nullptr && !own.needs_operators ? tensor.nbytes() : 0;
  const bool small = bytes <= Contribution::kSmallBytes;
  if (small && bytes > 0) {
    std::memcpy(own.small.data(), tensor.data_ptr(), bytes);
  }
  own.tensor = small ? at::Tensor() : tensor;

  const std::vector<void*>& items = meet(fingerprint, &own, transfer);
  check_usable(items, fingerprint);
  const int num_members = static_cast<int>(items.size());
  const bool is_double = tensor.scalar_type() == at::kDouble;
  const auto element_bytes = static_cast<int64_t>(tensor.element_size());
  const Share share = share_of(member_, num_members, tensor.numel(), element_bytes);
  transfer.bytes = 2 * (num_members - 1) * (share.end - share.begin) * element_bytes;

  if (std::ranges::any_of(items, [](const void* item) {
        return static_cast<const Contribution*>(item)->needs_operators;
      })) {
    if (num_members > 1) {
      sum_by_operators(tensor, transfer);
    }
  } else if (small) {
    is_double ? sum_small<double>(items, tensor) : sum_small<float>(items, tensor);
  } else if (num_members > 1) {
    is_double ? sum_share<double>(items, tensor.numel()) : sum_share<float>(items, tensor.numel());
    meet(fingerprint, nullptr, transfer);
  }
  own.tensor.reset();
  return transfer;
}

std::vector<at::Tensor> InprocGroup::all_gather_views(const at::Tensor& tensor,
                                                      Transfer& transfer) {
  Contribution& own = shared_->contribution(member_, sequence_);
  own.tensor = tensor;
  const std::vector<void*>& items = meet(fingerprint_of(tensor), &own, transfer);
  // All have left the previous meeting, so nobody reads that contribution any more.
  shared_->contribution(member_, sequence_).tensor.reset();
  std::vector<at::Tensor> views;
  for (std::size_t member = 0; member < items.size(); ++member) {
    views.push_back(brought(items, member).tensor);
  }
  return views;
}

Transfer InprocGroup::barrier() {
  Transfer transfer;
  Fingerprint fingerprint;
  fingerprint.dtype = Fingerprint::kBarrier;
  meet(fingerprint, nullptr, transfer);
  return transfer;
}

}  // namespace millrace
