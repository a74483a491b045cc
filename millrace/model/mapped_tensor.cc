#include "millrace/model/mapped_tensor.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <c10/util/accumulate.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <map>
#include <mutex>
#include <span>
#include <system_error>
#include <tuple>

#include "millrace/base/error.h"
#include "millrace/base/file_mapping.h"
#include "millrace/base/mapped_pages.h"
#include "millrace/model/device/copies.h"
#include "millrace/model/quantized_matrix.h"

namespace millrace {
namespace {

constexpr int64_t kMappedChunkBytes = 8 << 20;

struct MappedRange {
  FileMapping file;
  // By address, number of elements and dtype.
  std::map<std::tuple<const void*, int64_t, at::ScalarType>, at::Tensor> operands{};
};

struct MappedRanges {
  std::mutex mutex;
  std::map<const char*, MappedRange> by_end;

  // Null if the tensor is not mapped. The caller holds the mutex.
  MappedRange* find(const at::Tensor& tensor) {
    if (!tensor.defined() || !tensor.is_cpu() || tensor.numel() == 0) {
      return nullptr;
    }
    const auto* first = static_cast<const char*>(tensor.const_data_ptr());
    const auto next = by_end.upper_bound(first);
    const bool outside =
        next == by_end.end() || std::less<>()(first, next->second.file.bytes().data());
    return outside ? nullptr : &next->second;
  }
};

MappedRanges& mapped_ranges() {
  static auto* const ranges = new MappedRanges;  // never destroyed: a tensor may outlive statics
  return *ranges;
}

FileMapping map_whole_file(const std::string& path) {
  const int descriptor = ::open(path.c_str(), O_RDONLY | O_CLOEXEC);
  struct stat status {};
  FileMapping file;
  if (descriptor >= 0 && ::fstat(descriptor, &status) == 0) {
    file = FileMapping(descriptor, status.st_size);
  }
  const int failure = errno;
  if (descriptor >= 0) {
    ::close(descriptor);
  }
  if (file.bytes().empty()) {
    throw Error(ErrorCode::kBadFile,
                "cannot map the file into memory: " + std::generic_category().message(failure))
        .in_file(path);
  }
  return file;
}

bool has_aligned_elements(const at::Tensor& tensor) {
  return reinterpret_cast<std::uintptr_t>(tensor.const_data_ptr()) % tensor.itemsize() == 0;
}

// From the first byte of a tensor that is not empty to its last.
int64_t spanned_bytes(const at::Tensor& tensor) {
  int64_t elements = 1;
  for (int64_t d = 0; d < tensor.dim(); ++d) {
    elements += (tensor.size(d) - 1) * tensor.stride(d);
  }
  return elements * tensor.element_size();
}

// Empty if libtorch has allocated the tensor, or if it is too small to be worth a system call.
std::span<const char> borrowed_bytes(const at::Tensor& tensor) {
  constexpr std::size_t kLeastBytes = 64 << 10;
  if (!tensor.defined() || !tensor.is_cpu() || !tensor.has_storage() ||
      tensor.storage().resizable() || tensor.nbytes() < kLeastBytes) {
    return {};
  }
  return {static_cast<const char*>(tensor.const_data_ptr()),
          static_cast<std::size_t>(spanned_bytes(tensor))};
}

using CopyFunction = void (*)(const at::Tensor& destination, const at::Tensor& source);

void copy_mapped_chunk(const at::Tensor& destination, const at::Tensor& source, CopyFunction copy) {
  if (has_aligned_elements(source) || !source.is_contiguous()) {
    copy(destination, source);
  } else {
    const at::Tensor aligned = at::empty(source.sizes(), source.options());
    std::memcpy(aligned.data_ptr(), source.const_data_ptr(), source.nbytes());
    copy(destination, aligned);
  }
  release_pages(source);
}

void copy_in_chunks(const at::Tensor& destination, const at::Tensor& source, CopyFunction copy) {
  MILLRACE_CHECK(destination.sizes().equals(source.sizes()));
  if (source.dim() == 0 || source.numel() == 0) {
    copy_mapped_chunk(destination, source, copy);
    return;
  }
  const int64_t rows = source.size(0);
  const int64_t step = std::max<int64_t>(1, kMappedChunkBytes * rows / spanned_bytes(source));
  for (int64_t row = 0; row < rows; row += step) {
    copy_mapped_chunk(destination.slice(0, row, row + step), source.slice(0, row, row + step),
                      copy);
  }
}

at::Tensor operand_copy(const at::Tensor& mapped, at::ScalarType dtype) {
  if (const char* format = internal::format_asked_by(dtype)) {
    return internal::quantize_matrix(mapped, format);
  }
  at::Tensor copy = at::empty(mapped.sizes(), dtype);
  copy_initial(copy, mapped);
  return copy;
}

}  // namespace

// Keeps a file in mapped_ranges().
class MappedFile::Mapping {
 public:
  explicit Mapping(const std::string& path) {
    const FileMapping file = map_whole_file(path);
    bytes_ = file.bytes();
    const std::lock_guard lock(mapped_ranges().mutex);
    mapped_ranges().by_end.emplace(bytes_.data() + bytes_.size(), MappedRange{file});
  }
  ~Mapping() {
    const std::lock_guard lock(mapped_ranges().mutex);
    mapped_ranges().by_end.erase(bytes_.data() + bytes_.size());
  }
  Mapping(const Mapping&) = delete;
  Mapping& operator=(const Mapping&) = delete;

  std::span<char> bytes() const { return bytes_; }

 private:
  std::span<char> bytes_;
};

MappedFile::MappedFile(const std::string& path)
    : path_(path), mapping_(std::make_shared<Mapping>(path)) {}

at::Tensor MappedFile::tensor(int64_t offset, at::IntArrayRef shape, at::ScalarType dtype) const {
  const int64_t bytes =
      c10::multiply_integers(shape) * static_cast<int64_t>(c10::elementSize(dtype));
  const std::span<char> file = mapping_->bytes();
  if (offset < 0 || bytes > std::ssize(file) - offset) {
    throw Error(ErrorCode::kBadFile, fmt::format("expected {} bytes at offset {} in a file of {}",
                                                 bytes, offset, file.size()))
        .in_file(path_);
  }
  if (bytes == 0) {
    return at::empty(shape, dtype);
  }
  return at::from_blob(
      file.data() + offset, shape, [mapping = mapping_](void* /*data*/) {}, at::dtype(dtype));
}

bool is_mapped(const at::Tensor& tensor) {
  const std::lock_guard lock(mapped_ranges().mutex);
  return mapped_ranges().find(tensor) != nullptr;
}

void copy_initial(const at::Tensor& destination, const at::Tensor& source) {
  if (!is_mapped(source)) {
    destination.copy_(source);
    return;
  }
  copy_in_chunks(destination, source,
                 [](const at::Tensor& to, const at::Tensor& from) { to.copy_(from); });
}

void queue_initial(const at::Tensor& destination, const at::Tensor& source) {
  copy_in_chunks(destination, source, &queue_copy);
}

at::Tensor as_operand(const at::Tensor& tensor, at::ScalarType dtype) {
  if (tensor.scalar_type() == dtype && has_aligned_elements(tensor)) {
    return tensor;
  }
  const std::tuple key(tensor.const_data_ptr(), tensor.numel(), dtype);
  std::unique_lock lock(mapped_ranges().mutex);
  MappedRange* range = mapped_ranges().find(tensor);  // lives as long as the tensor
  if (range == nullptr) {
    MILLRACE_CHECK(internal::format_asked_by(dtype) == nullptr);
    return tensor.to(dtype);
  }
  MILLRACE_CHECK(tensor.is_contiguous());
  if (!range->operands.contains(key)) {
    lock.unlock();
    const at::Tensor copy = operand_copy(tensor, dtype);
    lock.lock();
    range->operands.emplace(key, copy);
  }
  const at::Tensor& copy = range->operands.at(key);
  return copy.view(internal::format_asked_by(dtype) == nullptr ? tensor.sizes() : copy.sizes());
}

void load_pages(const at::Tensor& tensor) {
  if (const std::span<const char> bytes = borrowed_bytes(tensor);
      !bytes.empty() && !read_pages(bytes)) {
    throw Error(ErrorCode::kBadFile,
                "cannot read a frozen weight from its file; was the file cut off or overwritten "
                "while the model was in use?");
  }
}

void release_pages(const at::Tensor& tensor) {
  std::unique_lock lock(mapped_ranges().mutex);
  if (const MappedRange* range = mapped_ranges().find(tensor); range != nullptr) {
    const int64_t first =
        static_cast<const char*>(tensor.const_data_ptr()) - range->file.bytes().data();
    range->file.release_pages(first, spanned_bytes(tensor));
    return;
  }
  lock.unlock();
  // A driver may be unable to map its pinned pages again.
  if (const std::span<const char> bytes = borrowed_bytes(tensor);
      !bytes.empty() && !tensor.is_pinned()) {
    drop_clean_pages(bytes);
  }
}

void release_mapped_memory() {
  const std::lock_guard lock(mapped_ranges().mutex);
  for (auto& [end, range] : mapped_ranges().by_end) {
    range.operands.clear();
    range.file.release_pages(0, std::ssize(range.file.bytes()));
  }
}

}  // namespace millrace
