// The parts of the extension module millrace._native. python/millrace/_native.pyi lists its names.
#pragma once

#include <ATen/DLConvertor.h>
#include <ATen/core/Tensor.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <utility>

#include "millrace/model/convert/signature.h"

namespace millrace {

namespace py = pybind11;

void bind_call_observer(py::module_& module);
void bind_calls(py::module_& module);
void bind_devices(py::module_& module);
void bind_hosts(py::module_& module);
void bind_layout(py::module_& module);
void bind_model(py::module_& module);
void bind_placement(py::module_& module);
void bind_planning(py::module_& module);
void bind_remote(py::module_& module);
void bind_report(py::module_& module);
void bind_rules(py::module_& module);
void bind_trainer(py::module_& module);

// Shares the tensor's memory, on any device. None gives an undefined tensor.
inline at::Tensor shared_tensor(py::handle tensor) {
  if (tensor.is_none()) {
    return {};
  }
  auto shared =
      py::module_::import("torch").attr("to_dlpack")(tensor.attr("detach")()).cast<py::capsule>();
  at::Tensor result = at::fromDLPack(shared.get_pointer<DLManagedTensor>());
  shared.set_name("used_dltensor");
  return result;
}

// The very tensor of the Python object. The GIL is needed until the result is freed.
inline at::Tensor same_tensor(py::handle tensor) {
  auto* impl = static_cast<c10::TensorImpl*>(PyLong_AsVoidPtr(tensor.attr("_cdata").ptr()));
  return at::Tensor(
      c10::intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl>::reclaim_copy(impl));
}

// A tensor with its own storage, which DLPack would hide. Needs the GIL.
inline at::Tensor original_tensor(py::handle tensor) {
  return same_tensor(tensor.attr("detach")());
}

// Like original_tensor(), but faster, for a result that is freed before the GIL is released.
inline at::Tensor borrowed_tensor(py::handle tensor) {
  at::Tensor same = same_tensor(tensor);
  return same.unsafeGetTensorImpl()->is_python_dispatch() ? original_tensor(tensor) : same;
}

}  // namespace millrace

// Tensors cross through DLPack, which shares their memory. The C++ tensor then has no Python
// object, so worker threads can free it without the GIL. None stands for an undefined tensor.
// An argument on a GPU is copied to the host, where the library expects state.
template <>
struct pybind11::detail::type_caster<at::Tensor> {
  PYBIND11_TYPE_CASTER(at::Tensor, const_name("torch.Tensor"));

  bool load(handle source, bool /*convert*/) {
    if (source.is_none()) {
      return true;
    }
    const module_ torch = module_::import("torch");
    if (!isinstance(source, torch.attr("Tensor"))) {
      return false;
    }
    value = millrace::shared_tensor(source).cpu();
    return true;
  }

  static handle cast(const at::Tensor& tensor, return_value_policy /*policy*/, handle /*parent*/) {
    if (!tensor.defined()) {
      return none().release();
    }
    const capsule shared(at::toDLPack(tensor.resolve_conj().resolve_neg()), "dltensor");
    return module_::import("torch").attr("from_dlpack")(shared).release();
  }
};

// A list of tensors in the manifest's order. Those on a GPU stay there. They keep their storages,
// because record_on_stream() has no effect on borrowed memory.
template <>
struct pybind11::detail::type_caster<millrace::Batch> {
  PYBIND11_TYPE_CASTER(millrace::Batch, const_name("list[torch.Tensor]"));

  bool load(handle source, bool /*convert*/) {
    const object tensor_class = module_::import("torch").attr("Tensor");
    millrace::Tensors tensors;
    for (const handle item : source) {
      if (!isinstance(item, tensor_class)) {
        return false;
      }
      tensors.push_back(item.attr("is_cpu").cast<bool>()
                            ? millrace::shared_tensor(item)
                            : millrace::original_tensor(item).variable_data());
    }
    value = millrace::batch_of(std::move(tensors));
    return true;
  }
};
