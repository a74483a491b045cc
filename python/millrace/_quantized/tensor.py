"""``QuantizedTensor``: a read-only tensor whose values are decoded from codes when an operator needs them."""

import contextlib
import copy
import math
import sys
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.nn import Parameter

from .. import _native, _torch
from .._errors import invalid, warn
from .._tensors import mapped
from .._tensors.indirect import IndirectTensor, adapt_pytorch, ordinary, swap_contents, with_role_of
from .matrix import DTYPES, Encoding, Loan, Matrix, read_only
from .operators import RULES, aten

_CHUNK_ELEMENTS = 1 << 22


class QuantizedTensor(IndirectTensor):
    """A quantized weight, or a view or cast of one. Any other operator on it returns ordinary tensors.

    Unless it ``is_whole``, it is a view that cuts across blocks, and its strides refer to the decoded matrix.
    """

    matrix: Matrix
    is_whole: bool
    decoded_copy: Tensor
    own_attributes = ("matrix", "is_whole", "decoded_copy")

    @classmethod
    def of(cls, matrix: Matrix, view: Tensor | None = None) -> "QuantizedTensor":
        with _torch.DisableTorchFunction(), _torch.disable_current_modes():
            like = matrix.on_meta() if view is None else view
            tensor = cls.without_memory(
                like.shape,
                like.stride(),
                like.storage_offset(),
                dtype=like.dtype,
                device=matrix.codes.device,
            )
        tensor.matrix, tensor.is_whole = matrix, view is None
        return tensor

    @classmethod
    def from_codes(cls, codes: Tensor, encoding: Encoding) -> "QuantizedTensor":
        return cls.of(Matrix(codes, encoding))

    @property
    def codes(self) -> Tensor:
        return self.matrix.codes

    def with_codes(self, codes: Tensor) -> "QuantizedTensor":
        """Returns the same view of equal codes that are elsewhere."""
        return self.of(self.matrix.with_codes(codes), None if self.is_whole else self._on_meta())

    def follow_codes(self) -> None:
        """Reports the device to which its codes have been moved in place."""
        if self.device != self.codes.device:
            self._assign(self.with_codes(self.codes))

    def release_pages(self) -> None:
        """Takes its codes out of resident memory, if a file backs them in this process."""
        if type(self.codes) in (Tensor, Parameter) and self.codes.is_cpu:
            _native.release_pages(self.codes)

    def make_ordinary(self) -> None:
        """Turns this object into an ordinary tensor. On the CPU, a file backs its memory."""
        with torch.inference_mode(False):
            replace_in_place(self, self._decode_into_file().to(self.device))

    def _in_own_layout(self, whole: Tensor) -> Tensor:
        return whole.as_strided(self.shape, self.stride(), whole.storage_offset() + self.storage_offset())

    def _on_meta(self) -> Tensor:
        return self._in_own_layout(self.matrix.on_meta())

    def _decode(self) -> Tensor:
        return self.matrix.decode() if self.is_whole else self._in_own_layout(self.matrix.decode())

    def _decode_into_file(self) -> Tensor:
        """Returns the values on the CPU, in memory that the system can reclaim."""
        matrix = replace(self.matrix, transposed=False).in_this_process()
        step = max(1, _CHUNK_ELEMENTS // matrix.encoding.columns)

        def fill(values: Tensor) -> None:
            rows, codes = values.flatten(0, -2), matrix.codes.flatten(0, -2)
            for first in range(0, len(rows), step):
                rows[first : first + step] = matrix.with_codes(codes[first : first + step]).decode()
            self.of(matrix).release_pages()

        return self._in_own_layout(mapped.filled_in_file(matrix.on_meta().shape, self.dtype, fill)).data

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Sequence[type], args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> object:
        kwargs = kwargs or {}
        if _torch.has_kernel(func.name(), "CompositeImplicitAutograd"):  # as in inference mode
            return func.decompose(*args, **kwargs)
        if any(isinstance(each, cls) for each in _torch.written_arguments(func, args, kwargs)):
            return _write(func, *args)
        own = [each for each in _torch.tree_leaves((args, kwargs)) if isinstance(each, cls)]
        for each in own if func is not aten.detach.default else ():
            each.matrix.end_loan()
        # A view is an inference tensor exactly if its base is one.
        is_other_kind = func.is_view and own[0].is_inference() != torch.is_inference_mode_enabled()
        with torch.inference_mode(own[0].is_inference()) if is_other_kind else contextlib.nullcontext():
            if func in RULES and all(each.is_whole for each in own):
                matrices, options = _torch.tree_map_only(cls, lambda each: each.matrix, (args, kwargs))
                if (result := RULES[func](*matrices, **options)) is not None:
                    return cls.of(result) if isinstance(result, Matrix) else result
            if func.is_view and func is not aten.view.dtype:
                return own[0]._view(func, args[1:], kwargs)
        name = _torch.opname(func)
        read = _without_values if name.endswith("_like") or name.startswith("new_") else cls._decode
        args, kwargs = _torch.tree_map_only(cls, read, (args, kwargs))
        return func(*args, **kwargs)

    def _view(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> object:
        """Returns views that are read-only too, because a write into a decoded copy would be lost."""
        views = func(self._on_meta(), *args, **kwargs)
        if func is aten.select.int and self.is_whole and self.dim() == 2 and views.stride(0) == 1:
            first = views.storage_offset() // self.matrix.encoding.columns
            if (args[0] % 2 == 1) == self.matrix.transposed:  # one stored row
                row = self.matrix.with_codes(self.codes[first : first + 1])
                return self.of(row, torch.empty_like(views))
        return _torch.tree_map_only(Tensor, lambda view: self.of(self.matrix, view), views)

    def _assign(self, values: Tensor) -> None:
        with torch.inference_mode(False):
            replace_in_place(self, values)

    def _set_requires_grad(self, requires_grad: bool) -> None:
        if not requires_grad:
            return
        if isinstance(self, Parameter):
            warn("millrace: a quantized weight is to be trained, so it becomes an ordinary one")
        self.make_ordinary()
        self.requires_grad = True

    def requires_grad_(self, requires_grad: bool = True) -> Tensor:
        """``Parameter`` needs this class from here, so it becomes ordinary only once it is a parameter."""
        if requires_grad and sys._getframe(1).f_code is Parameter.__new__.__code__:
            self._awaits_gradient = True
        else:
            self._set_requires_grad(requires_grad)
        return self

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name == _torch.IS_PARAMETER and vars(self).pop("_awaits_gradient", False):
            self._set_requires_grad(True)

    if not TYPE_CHECKING:
        data = property(_torch.get_data, _assign)
        requires_grad = property(lambda self: False, _set_requires_grad)

    def _decoded_matrix(self) -> Tensor:
        """Returns a decoded copy of the whole matrix, which its aliases share while any keeps it."""
        memory = self.matrix.decoded_copy() if self.matrix.decoded_copy else None
        with torch.inference_mode(False):
            if memory is None:
                memory = self.of(self.matrix)._decode_into_file().untyped_storage()
                self.matrix.decoded_copy = weakref.ref(memory)
            return torch.empty(0, dtype=self.dtype, device="cpu").set_(memory)

    def local_tensor(self) -> Tensor:
        return self._in_own_layout(self._decoded_matrix())

    def lend(self) -> Tensor:
        """The memory lives as long as this object. The weight's next use raises if it was written."""
        if self.matrix.loan is None:
            self.matrix.loan = Loan.of(self._decoded_matrix().to(self.device))
        self.decoded_copy = self.matrix.loan.values
        return self._in_own_layout(self.decoded_copy)

    def read_values(self) -> Tensor:
        return ordinary(self._decode())

    def copy_values(self, memo: dict[Any, Any]) -> Tensor:
        result = self.with_codes(copy.deepcopy(self.codes, memo))
        adapt_pytorch(result.matrix)
        return result

    def describe_values(self) -> str:
        place = "" if self.is_cpu else f", device='{self.device}'"
        return f"tensor(<{self.matrix.encoding.format}>, size={tuple(self.shape)}, dtype={self.dtype}{place})"


def _without_values(tensor: Tensor) -> Tensor:
    return torch.empty((), dtype=tensor.dtype, device=tensor.device).expand(tensor.shape)


def _write(func: Any, target: Any, source: Any = None, *rest: object) -> Any:
    """Accepts only writes that change nothing, as by loading its state dict or adding a parametrization."""
    is_alias = isinstance(source, QuantizedTensor) and source.matrix is target.matrix
    is_same = is_alias and source.is_whole and target.is_whole
    if is_same and func in (aten.copy_.default, aten.set_.source_Tensor):
        return target
    if func is aten.copy_.default and target.shape == source.shape and torch.equal(target, source.to(target)):
        return target
    raise read_only(_torch.opname(func))


def replace_in_place(tensor: Tensor, values: Tensor) -> None:
    """Makes a frozen tensor an alias of ``values``, of their class. It stays a parameter if it is one."""
    is_weight = isinstance(tensor, Parameter) and encoding_of(values) is not None
    if is_weight and isinstance(values, QuantizedTensor):
        swap_contents(tensor, _as_weight(values.matrix))
    else:
        swap_contents(tensor, with_role_of(tensor, values.detach()))


def _as_weight(matrix: Matrix) -> QuantizedTensor:
    """The codes are a parameter too, so that they count as weights wherever they are held."""
    if not isinstance(matrix.codes, Parameter):
        matrix = matrix.with_codes(Parameter(matrix.codes.contiguous(), requires_grad=False))
    adapt_pytorch(matrix)
    weight = QuantizedTensor.of(matrix)
    setattr(weight, _torch.IS_PARAMETER, True)
    return weight


def quantized_weight(
    format: str,
    codes: Tensor,
    shape: Sequence[int],
    dtype: torch.dtype,
    rounded_to: torch.dtype = torch.float32,
) -> QuantizedTensor:
    """Returns a frozen parameter that shares ``codes``: the uint8 rows of a matrix or a stack of matrices.

    Its values are ``decoded.to(rounded_to).to(dtype)``. docs/model-folder.md lists the formats.
    """
    if len(shape) < 2 or min(shape) < 1 or not {dtype, rounded_to} <= set(DTYPES):
        raise invalid(f"a quantized weight is a floating-point matrix, not {dtype} {list(shape)}")
    encoding = Encoding(format, shape[-1]).to(rounded_to).to(dtype)
    stored = (*shape[:-1], encoding.row_bytes)
    if codes.dtype != torch.uint8 or codes.numel() != math.prod(stored):
        found = f"{codes.numel():,} of {codes.dtype}"
        raise invalid(f"{format} {list(shape)} takes {math.prod(stored):,} bytes of codes, not {found}")
    with torch.inference_mode(False):
        return _as_weight(Matrix(codes.detach().reshape(stored), encoding))


def encoding_of(tensor: Tensor) -> Encoding | None:
    """Returns None unless the tensor is quantized, and its codes and encoding say all about it."""
    if isinstance(tensor, QuantizedTensor) and tensor.is_whole and not tensor.matrix.transposed:
        return tensor.matrix.encoding
    return None


def codes_of(tensor: Tensor) -> Tensor:
    """Returns the tensor that holds a weight's memory: its codes, or else the weight itself."""
    if not isinstance(tensor, QuantizedTensor):
        return tensor
    tensor.matrix.end_loan()
    return tensor.codes
