#include "millrace/runtime/profiler/internal/operator_watch.h"

#include <ATen/core/function_schema.h>

#include <algorithm>
#include <memory>
#include <optional>
#include <sstream>
#include <string_view>

#include "millrace/base/error.h"

namespace millrace::internal {
namespace {

thread_local OperatorWatch* g_operator_watch = nullptr;  // libtorch's hooks are plain functions

void print_argument(const c10::IValue& value, std::ostream& out) {
  if (value.isList()) {
    out << '[';
    for (const c10::IValue& item : value.toListRef()) {
      print_argument(item, out);
    }
    out << ']';
  } else if (!value.isTensor()) {
    out << value;
  } else if (const at::Tensor& tensor = value.toTensor(); tensor.defined()) {
    out << tensor.scalar_type() << tensor.sizes();
    if (tensor.layout() == at::kStrided) {
      out << tensor.strides();
    }
  }
  out << ',';
}

bool is_library_operator(const at::RecordFunction& function) {
  return std::string_view(function.name()).starts_with("aten::");
}

// Views and allocations launch nothing.
bool launches_kernel(const at::RecordFunction& function) {
  const std::optional<c10::FunctionSchema> schema = function.operator_schema();
  if (!schema || schema->returns().empty()) {
    return schema.has_value();
  }
  const c10::AliasInfo* alias = schema->returns().front().alias_info();
  return (alias == nullptr || alias->isWrite()) &&
         schema->name().find("empty") == std::string::npos;
}

}  // namespace

OperatorWatch::OperatorWatch() {
  MILLRACE_CHECK(g_operator_watch == nullptr, "a second operator watch on one thread");
  // The autograd engine may pass the hooks on to a thread without a watch.
  const auto on_enter =
      [](const at::RecordFunction& function) -> std::unique_ptr<at::ObserverContext> {
    if (g_operator_watch != nullptr) {
      g_operator_watch->enter(function);
    }
    return nullptr;
  };
  const auto on_leave = [](const at::RecordFunction& function, at::ObserverContext* /*context*/) {
    if (g_operator_watch != nullptr) {
      g_operator_watch->leave(function);
    }
  };
  handle_ = at::addThreadLocalCallback(at::RecordFunctionCallback(on_enter, on_leave)
                                           .needsInputs(true)
                                           .needsOutputs(true)
                                           .scopes({at::RecordScope::FUNCTION}));
  g_operator_watch = this;
}

OperatorWatch::~OperatorWatch() {
  at::removeCallback(handle_);
  g_operator_watch = nullptr;
}

void OperatorWatch::enter(const at::RecordFunction& function) {
  const bool outermost = depth_++ == 0;
  if (is_library_operator(function) && library_depth_++ == 0 && launches_kernel(function)) {
    ++num_launches_;
  }
  for (const c10::IValue& input : function.inputs()) {
    watch(input, !outermost);
  }
  if (!outermost) {
    return;
  }
  std::ostringstream call;
  call << function.name() << '(';
  // Their later arguments tell apart the places that draw, and cost nothing.
  const std::string_view name = function.name();
  const std::size_t count = name == "millrace::uniform"               ? 1
                            : name.starts_with("millrace::attention") ? 9
                                                                      : function.inputs().size();
  for (const c10::IValue& input : function.inputs().slice(0, count)) {
    print_argument(input, call);
  }
  calls_ += call.str() + ")";
}

void OperatorWatch::leave(const at::RecordFunction& function) {
  --depth_;
  library_depth_ -= is_library_operator(function) ? 1 : 0;
  for (const c10::IValue& output : function.outputs()) {
    watch(output, true);
  }
  peak_bytes_ = std::max(peak_bytes_, live_bytes());
}

void OperatorWatch::watch(const c10::IValue& value, bool is_new) {
  if (value.isList()) {
    for (const c10::IValue& item : value.toListRef()) {
      watch(item, is_new);
    }
  } else if (value.isTensor() && value.toTensor().defined() && value.toTensor().has_storage()) {
    const c10::Storage& storage = value.toTensor().storage();
    storages_.try_emplace(storage.unsafeGetStorageImpl(),
                          Watched{storage.getWeakStorageImpl(), is_new});
  }
}

int64_t OperatorWatch::live_bytes() {
  std::erase_if(storages_, [](const auto& each) { return each.second.storage.expired(); });
  int64_t bytes = 0;
  for (const auto& [storage, watched] : storages_) {
    bytes += watched.is_new ? static_cast<int64_t>(storage->nbytes()) : 0;
  }
  return bytes;
}

}  // namespace millrace::internal
