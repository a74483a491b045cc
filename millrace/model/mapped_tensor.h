// Read-only tensors whose elements stay in a file. They take resident memory only from the time
// they are read until their pages are released. Writing into one ends the process, and so does
// reading one whose file has been truncated since it was mapped.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <string>

namespace millrace {

class MappedFile {
 public:
  // Throws Error(kBadFile) naming the file.
  explicit MappedFile(const std::string& path);

  // The contiguous tensor that starts at byte `offset`, which need not be aligned. It keeps the
  // file mapped. Throws Error(kBadFile) if the file ends before it.
  at::Tensor tensor(int64_t offset, at::IntArrayRef shape, at::ScalarType dtype) const;

 private:
  class Mapping;
  std::string path_;
  std::shared_ptr<const Mapping> mapping_;
};

// Also true for views, and for tensors that share the memory through DLPack.
bool is_mapped(const at::Tensor& tensor);

// destination.copy_(source). A mapped source is read in chunks, and does not stay resident.
void copy_initial(const at::Tensor& destination, const at::Tensor& source);

// The tensor as a kernel's operand of type `dtype`. If it is mapped and has another dtype or is not
// aligned, that is a copy, which later calls share until release_mapped_memory().
at::Tensor as_operand(const at::Tensor& tensor, at::ScalarType dtype);

// Takes a mapped tensor's pages out of the process's resident memory. Its values stay readable.
// Does nothing to other tensors.
void release_pages(const at::Tensor& tensor);

// The same for all mapped files, and drops the copies that as_operand() keeps.
void release_mapped_memory();

}  // namespace millrace
