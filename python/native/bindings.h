// The parts of the extension module millrace._native. python/millrace/_native.pyi lists its names.
#pragma once

#include <ATen/DLConvertor.h>
#include <ATen/core/Tensor.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

namespace millrace {

namespace py = pybind11;

void bind_calls(py::module_& module);
void bind_devices(py::module_& module);
void bind_model(py::module_& module);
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

}  // namespace millrace

// Tensors cross through DLPack, which shares their memory. The C++ tensor then has no Python
// object, so worker threads can free it without the GIL. None stands for an undefined tensor.
// An argument on a GPU is copied to the host, where the library expects batches and state.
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
    const capsule shared(at::toDLPack(tensor), "dltensor");
    return module_::import("torch").attr("from_dlpack")(shared).release();
  }
};
