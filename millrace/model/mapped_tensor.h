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
// Like copy_initial(), but only queues the chunks on this thread's stream, through pinned memory.
void queue_initial(const at::Tensor& destination, const at::Tensor& source);

// The tensor as a kernel's operand of type `dtype`. If it is mapped and has another dtype or is not
// aligned, that is a copy, which later calls share until release_mapped_memory().
at::Tensor as_operand(const at::Tensor& tensor, at::ScalarType dtype);

// These two also work on tensors in another library's mapping, as from_pretrained makes them.
// Reads a tensor's pages into resident memory. Throws Error(kBadFile) if its file has been cut off.
void load_pages(const at::Tensor& tensor);
// Takes them out again, except those that have been written. Its values stay readable. Does nothing
// to a tensor that no file backs.
void release_pages(const at::Tensor& tensor);

// The same for every MappedFile, and drops the copies that as_operand() keeps.
void release_mapped_memory();

}  // namespace millrace
