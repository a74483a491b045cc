// TensorStore: the storages that a worker holds for the script, by number. For one thread.
#pragma once

#include <cstdint>
#include <string>
#include <unordered_map>
#include <vector>

#include "millrace/hosts/remote/commands.h"
#include "millrace/hosts/remote/shared_file.h"

namespace millrace::remote {

// Methods throw Error(kInvalidArgument) for an unknown storage, and for bytes outside of one.
class TensorStore {
 public:
  at::Tensor view(const TensorRef& ref) const;
  at::Tensor bytes(int64_t storage) const;                   // all of it, as uint8
  const c10::StorageImpl* memory_of(int64_t storage) const;  // null for an unknown storage

  void write(const WriteBytes& command, at::Device device);
  // Appends all parts to the payload, with one wait for each GPU.
  void read(const std::vector<ReadBytes>& commands, std::string& payload) const;

  // Each takes over the tensor's memory if nothing else refers to it and the layout is right, and
  // copies it otherwise. The first throws if the tensor has another dtype or shape than `wanted`.
  void put(const TensorRef& wanted, at::Tensor tensor);
  // Returns the tensor's new TensorRef as JSON, or null if it is undefined.
  Value add(at::Tensor tensor);

  void map(const MapShared& command);
  bool has_mapped() const { return !mapped_.empty(); }
  // As add(), but copies the tensor into a mapped storage at `offset`, which it advances.
  Value add_to_mapped(int64_t storage, const at::Tensor& tensor, int64_t& offset);

  // Appends a host tensor to a reply's payload, and returns its TensorRef there.
  static Value add_to_payload(const at::Tensor& tensor, std::string& payload);

  void put_bytes(int64_t storage, const at::Tensor& bytes);
  void forget(int64_t storage);

 private:
  const c10::Storage& find(int64_t storage) const;

  std::unordered_map<int64_t, c10::Storage> storages_;
  struct Mapped {
    SharedFile file;
    bool copies = false;
  };
  std::unordered_map<int64_t, Mapped> mapped_;
  int64_t last_added_ = 0;
};

}  // namespace millrace::remote
