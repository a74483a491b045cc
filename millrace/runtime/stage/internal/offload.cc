#include "millrace/runtime/stage/internal/offload.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <cerrno>
#include <fstream>
#include <memory>
#include <optional>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/model/device/copies.h"
#include "millrace/model/ops/tape.h"

namespace millrace::internal {
namespace {

// Smaller tensors stay. Some of them are handles, whose identity matters.
constexpr int64_t kLeastOffloadedElements = 256;
// A restored tensor has the same offset modulo this many elements, and the same strides. Kernels
// may round differently for another alignment or layout.
constexpr int64_t kOffloadAlignment = 64;

struct OffloadedTensor {
  std::vector<at::Tensor*> places;  // that held it
  at::TensorOptions options;
  std::vector<int64_t> sizes;
  std::vector<int64_t> strides;
  int64_t offset = 0;
  int64_t elements = 0;  // of the part of its storage that was moved
  at::Tensor on_host;    // undefined if that part is in the file
};

// Autograd keeps its own references to the tensors of a wrapped module.
bool can_offload(const at::Tensor& tensor) {
  return tensor.defined() && tensor.layout() == at::kStrided && !tensor.requires_grad() &&
         tensor.numel() >= kLeastOffloadedElements;
}

// The places of each distinct tensor.
std::vector<std::vector<at::Tensor*>> offloadable_places(const std::vector<at::Tensor*>& saved) {
  std::vector<std::vector<at::Tensor*>> groups;
  for (at::Tensor* place : saved) {
    if (!can_offload(*place)) {
      continue;
    }
    const auto same = std::ranges::find_if(groups, [place](const std::vector<at::Tensor*>& group) {
      return group.front()->is_same(*place);
    });
    (same == groups.end() ? groups.emplace_back() : *same).push_back(place);
  }
  return groups;
}

class OffloadedStash {
 public:
  explicit OffloadedStash(const std::vector<at::Tensor*>& saved) {
    // A tape would keep its operands on the device. Without it, the backward pass records anew.
    for (at::Tensor* place : saved) {
      if (tape_in(*place) != nullptr) {
        *place = at::empty({0}, at::kByte);
      }
    }
    std::ofstream file;
    for (const std::vector<at::Tensor*>& places : offloadable_places(saved)) {
      move_out(places, file);
    }
    if (folder_ && !file.flush()) {
      throw_write_error(path(), errno);
    }
  }

  void restore() const {
    std::ifstream file;
    if (folder_) {
      file.open(path(), std::ios::binary);
    }
    for (const OffloadedTensor& moved : tensors_) {
      const at::Tensor span = at::empty({moved.elements}, moved.options);
      if (moved.on_host.defined()) {
        span.copy_(moved.on_host, /*non_blocking=*/true);
      } else if (!file.read(static_cast<char*>(span.data_ptr()),
                            static_cast<std::streamsize>(span.nbytes()))) {
        throw Error(ErrorCode::kBadFile,
                    "cannot read the offloaded activations; set TMPDIR to a folder that is not "
                    "cleaned during the run")
            .in_file(path());
      }
      const at::Tensor tensor = span.as_strided(moved.sizes, moved.strides, moved.offset);
      for (at::Tensor* place : moved.places) {
        *place = tensor;
      }
    }
  }

 private:
  std::string path() const { return folder_->file("activations"); }

  void move_out(const std::vector<at::Tensor*>& places, std::ofstream& file) {
    const at::Tensor tensor = *places.front();
    OffloadedTensor& moved = tensors_.emplace_back();
    moved.places = places;
    moved.options = tensor.options();
    moved.sizes = tensor.sizes().vec();
    moved.strides = tensor.strides().vec();
    moved.offset = tensor.storage_offset() % kOffloadAlignment;
    moved.elements = moved.offset + 1;
    for (int64_t dim = 0; dim < tensor.dim(); ++dim) {
      moved.elements += (tensor.size(dim) - 1) * tensor.stride(dim);
    }
    const at::Tensor span =
        tensor.as_strided({moved.elements}, {1}, tensor.storage_offset() - moved.offset);
    if (span.is_cpu()) {
      write(span, file);
    } else {
      moved.on_host = start_download(span).host;  // only this stream reads it
    }
    for (at::Tensor* place : places) {
      place->reset();
    }
  }

  void write(const at::Tensor& span, std::ofstream& file) {
    if (!folder_) {
      folder_.emplace();
      file.open(path(), std::ios::binary);
    }
    if (!file.write(static_cast<const char*>(span.const_data_ptr()),
                    static_cast<std::streamsize>(span.nbytes()))) {
      throw_write_error(path(), errno);
    }
  }

  std::vector<OffloadedTensor> tensors_;
  std::optional<ScratchFolder> folder_;
};

}  // namespace

OperationCleanup offload_saved(const OperationCall& call) {
  return [stash = std::make_shared<OffloadedStash>(call.saved)] { stash->restore(); };
}

}  // namespace millrace::internal
