#include "millrace/hosts/remote/tensor_store.h"

#include <ATen/EmptyTensor.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/model/layer.h"

namespace millrace::remote {
namespace {

at::Tensor tensor_in(const c10::Storage& storage, const TensorRef& ref) {
  if (ref.end_byte > static_cast<int64_t>(storage.nbytes())) {
    throw Error(ErrorCode::kInvalidArgument, "a tensor reaches beyond its storage");
  }
  at::Tensor tensor = at::empty({0}, at::TensorOptions(storage.device()).dtype(ref.dtype));
  tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(ref.sizes, ref.strides, ref.offset);
  return tensor;
}

at::Tensor byte_range(const c10::Storage& storage, int64_t offset, int64_t count) {
  return tensor_in(storage, {0, at::kByte, offset, {count}, {1}, offset + count});
}

// Some view operators, such as aten::_reshape_alias, trust the sizes and strides that they get.
void check_within_storage(const at::Tensor& result) {
  if (!result.has_storage() || result.numel() == 0) {
    return;
  }
  const auto is_negative = [](int64_t each) { return each < 0; };
  if (result.storage_offset() < 0 || std::ranges::any_of(result.sizes(), is_negative) ||
      std::ranges::any_of(result.strides(), is_negative) ||
      at::detail::computeStorageNbytes(result.sizes(), result.strides(), result.itemsize(),
                                       result.storage_offset()) > result.storage().nbytes()) {
    throw Error(ErrorCode::kInvalidArgument, "a result reaches beyond its storage");
  }
}

bool can_take_memory(const at::Tensor& tensor) {
  return tensor.use_count() == 1 && tensor.storage().use_count() == 1 &&
         tensor.storage().resizable() && tensor.storage_offset() == 0 && !tensor.is_conj() &&
         !tensor.is_neg() && !tensor._is_zerotensor() && tensor.is_non_overlapping_and_dense();
}

bool has_strides(const at::Tensor& tensor, at::IntArrayRef strides) {
  for (int64_t dim = 0; dim < tensor.dim(); ++dim) {
    if (tensor.size(dim) > 1 && tensor.stride(dim) != strides[dim]) {
      return false;
    }
  }
  return true;
}

Value integers_of(at::IntArrayRef integers) {
  Value list = Value::list();
  for (const int64_t each : integers) {
    list.push(Value::of(each));
  }
  return list;
}

// Returns a tensor's TensorRef as JSON.
Value ref_value(int64_t storage, const at::Tensor& tensor) {
  return Value::list({Value::of(storage), Value::of(dtype_name(tensor.scalar_type())),
                      Value::of(tensor.storage_offset()), integers_of(tensor.sizes()),
                      integers_of(tensor.strides())});
}

}  // namespace

const c10::Storage& TensorStore::find(int64_t storage) const {
  const auto found = storages_.find(storage);
  if (found == storages_.end()) {
    throw Error(ErrorCode::kInvalidArgument,
                "a tensor has no values, because the operator that was to compute it has failed");
  }
  return found->second;
}

at::Tensor TensorStore::view(const TensorRef& ref) const {
  if (ref.storage == 0) {
    return at::zeros({}, ref.dtype).expand(ref.sizes);
  }
  const at::Tensor tensor = tensor_in(find(ref.storage), ref);
  const auto mapped = mapped_.find(ref.storage);
  return mapped != mapped_.end() && mapped->second.copies ? tensor.clone() : tensor;
}

at::Tensor TensorStore::bytes(int64_t storage) const {
  return byte_range(find(storage), 0, static_cast<int64_t>(find(storage).nbytes()));
}

const c10::StorageImpl* TensorStore::memory_of(int64_t storage) const {
  const auto found = storages_.find(storage);
  return found == storages_.end() ? nullptr : found->second.unsafeGetStorageImpl();
}

void TensorStore::write(const WriteBytes& command, at::Device device) {
  if (!storages_.contains(command.storage)) {
    put_bytes(command.storage,
              at::empty({command.size}, at::TensorOptions(device).dtype(at::kByte)));
  }
  const int64_t count = std::ssize(command.bytes);
  queue_copy(byte_range(find(command.storage), command.offset, count),
             at::from_blob(const_cast<char*>(command.bytes.data()), {count}, at::kByte));
}

void TensorStore::read(const std::vector<ReadBytes>& commands, std::string& payload) const {
  Tensors parts;
  for (const ReadBytes& command : commands) {
    const at::Tensor part = byte_range(find(command.storage), command.offset, command.count);
    if (command.count > 0) {
      parts.push_back(part);
    }
  }
  for (const at::Tensor& part : download_all(parts)) {
    payload.append(static_cast<const char*>(part.const_data_ptr()), part.nbytes());
  }
}

void TensorStore::put(const TensorRef& wanted, at::Tensor tensor) {
  if (tensor.scalar_type() != wanted.dtype || !tensor.sizes().equals(wanted.sizes)) {
    throw Error(ErrorCode::kInternal,
                fmt::format("expected a result of {} [{}], found {} [{}]", dtype_name(wanted.dtype),
                            fmt::join(wanted.sizes, ", "), dtype_name(tensor.scalar_type()),
                            fmt::join(tensor.sizes(), ", ")));
  }
  check_within_storage(tensor);
  if (!can_take_memory(tensor) || !has_strides(tensor, wanted.strides)) {
    tensor = at::empty_strided(wanted.sizes, wanted.strides, tensor.options()).copy_(tensor);
  }
  put_bytes(wanted.storage, tensor);
}

Value TensorStore::add(at::Tensor tensor) {
  if (!tensor.defined()) {
    return {};
  }
  check_within_storage(tensor);
  if (!can_take_memory(tensor)) {
    tensor = tensor.clone();
  }
  put_bytes(--last_added_, tensor);
  return ref_value(last_added_, tensor);
}

void TensorStore::map(const MapShared& command) {
  SharedFile file(command.process, command.descriptor);
  storages_[command.storage] = file.map(0);
  mapped_.insert_or_assign(command.storage, Mapped{std::move(file), command.copies});
}

Value TensorStore::add_to_mapped(int64_t storage, const at::Tensor& tensor, int64_t& offset) {
  constexpr int64_t kAlignment = 64;
  if (!tensor.defined()) {
    return {};
  }
  const int64_t end = offset + tensor.numel() * tensor.element_size();
  if (end > static_cast<int64_t>(find(storage).nbytes())) {
    storages_[storage] = mapped_.at(storage).file.map(2 * end);  // unused pages take no memory
  }
  const at::Tensor copy = byte_range(find(storage), offset, end - offset)
                              .view(tensor.scalar_type())
                              .view(tensor.sizes());
  copy.copy_(tensor);
  offset = (end + kAlignment - 1) / kAlignment * kAlignment;
  return ref_value(storage, copy);
}

Value TensorStore::add_to_payload(const at::Tensor& tensor, std::string& payload) {
  constexpr std::size_t kAlignment = 16;
  const at::Tensor values = tensor.resolve_conj().resolve_neg().contiguous();
  payload.resize((payload.size() + kAlignment - 1) / kAlignment * kAlignment);
  Value ref = ref_value(0, values);
  ref.array[2] = Value::of(static_cast<int64_t>(payload.size() / values.itemsize()));
  if (values.numel() > 0) {
    payload.append(static_cast<const char*>(values.const_data_ptr()), values.nbytes());
  }
  return ref;
}

void TensorStore::forget(int64_t storage) {
  storages_.erase(storage);
  mapped_.erase(storage);
}

void TensorStore::put_bytes(int64_t storage, const at::Tensor& bytes) {
  storages_[storage] = bytes.storage();
}

}  // namespace millrace::remote
