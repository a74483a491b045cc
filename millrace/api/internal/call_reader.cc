#include "millrace/api/internal/call_reader.h"

#include <ATen/ops/empty_strided.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>

#include "millrace/runtime/checkpoint/safetensors_index.h"

namespace millrace::internal {
namespace {

double any_number(const Value& value) {
  return value.kind == Value::Kind::kString ? std::strtod(value.string.c_str(), nullptr)
                                            : value.number;
}

}  // namespace

void CallReader::read(void* into, std::size_t bytes) const {
  for (std::size_t done = 0; done < bytes;) {
    const ssize_t count = ::read(socket_, static_cast<char*>(into) + done, bytes - done);
    if (count > 0) {
      done += static_cast<std::size_t>(count);
    } else if (count == 0 || errno != EINTR) {
      ::_exit(0);  // skips the destructors, which could wait for a process that has gone
    }
  }
}

std::string CallReader::next_call() {
  weight_files_.clear();
  byte_files_.clear();
  uint64_t length = 0;
  read(&length, sizeof length);
  std::string text(length, ' ');
  read(text.data(), length);
  const Value header = parse_json(text, "the script's call").root;
  arguments_ = header.find("arguments")->array;
  next_ = 0;
  return header.find("call")->string;
}

double CallReader::number() { return any_number(value()); }

std::vector<std::string> CallReader::texts() {
  std::vector<std::string> all;
  for (const Value& item : value().array) {
    all.push_back(item.string);
  }
  return all;
}

std::vector<OptimizerSettings> CallReader::groups() {
  GroupValues all;
  for (const Value& group : value().array) {
    auto& settings = all.emplace_back();
    for (const auto& [key, setting] : group.object) {
      settings[key] = setting.kind == Value::Kind::kBool ? static_cast<double>(setting.boolean)
                                                         : any_number(setting);
    }
  }
  return group_settings(all);
}

at::Tensor CallReader::tensor(const Value& description) {
  if (description.kind == Value::Kind::kNull) {
    return {};
  }
  const Document document{"the script's tensor", description};
  Reader reader(document);
  if (reader.has("dtype")) {
    at::Tensor dense = at::empty_strided(reader.integers("shape"), reader.integers("strides"),
                                         find_dtype(reader.text("dtype")).value());
    read(dense.mutable_data_ptr(), dense.nbytes());
    return dense;
  }
  const std::string path = reader.text("path");
  if (reader.has("offset")) {
    const MappedFile& file = byte_files_.try_emplace(path, path).first->second;
    return file.tensor(reader.integer("offset"), reader.integers("shape"), at::kByte);
  }
  if (!weight_files_.contains(path)) {
    weight_files_[path] = map_weights(path);
  }
  return weight_files_.at(path).at(reader.text("key"));
}

Tensors CallReader::tensors() {
  Tensors all;
  for (const Value& item : value().array) {
    all.push_back(tensor(item));
  }
  return all;
}

StateDict CallReader::state() {
  StateDict all;
  for (const auto& [name, item] : value().object) {
    all[name] = tensor(item);
  }
  return all;
}

}  // namespace millrace::internal
