"""The values of the kernels that CuPy launches: hpc_fl's own run on tests/simt, and CuPy's on NumPy."""

import ctypes
import re
import sys
import threading
from functools import cache
from types import SimpleNamespace

import numpy as np
import torch

from null_cuda import lacking, runtime, torch_values

TYPES = {
    "bool": "?",
    "signed char": "i1",
    "unsigned char": "u1",
    "short": "i2",
    "unsigned short": "u2",
    "int": "i4",
    "unsigned int": "u4",
    "long long": "i8",
    "unsigned long long": "u8",
    "float16": "f2",
    "float": "f4",
    "double": "f8",
}
_lock = threading.Lock()
_sources = {}


@cache
def _project_kernels():
    """Return each of hpc_fl's kernels by name, with its file's source and which parameters are pointers."""
    from hpc_fl.compression.backends.cupy_launcher import kernels_folder, source

    texts = [source(path.stem) for path in (kernels_folder() / "cuda").glob("*.cu")]
    found = (
        (text, *one)
        for text in texts
        for one in re.findall(r"^KERNEL\(\w+\)\s*(\w+)\(([^)]*)\)", text, re.MULTILINE)
    )
    return {name: (text, ["*" in one for one in parameters.split(",")]) for text, name, parameters in found}


@cache
def _interpreter(text):
    from simt.interpreter import compiled

    return ctypes.CDLL(str(compiled(text, {}) / "libmodule.so"))


@ctypes.CFUNCTYPE(
    ctypes.c_int,
    ctypes.c_char_p,
    ctypes.c_void_p,
    ctypes.c_uint,
    ctypes.c_uint,
    ctypes.POINTER(ctypes.c_void_p),
)
def _launch(name, module, grid, block, arguments):
    # torch compiles some kernels at run time too, as for complex numbers. Its CPU kernels give the values.
    if torch_values.is_inside_operator():
        return 0
    try:
        if name.decode() not in _project_kernels():
            return _launch_cupy(name.decode(), module, arguments)
        text, pointers = _project_kernels()[name.decode()]
        for number in (number for number, is_pointer in enumerate(pointers) if is_pointer):
            address = ctypes.c_void_p.from_address(arguments[number]).value
            if address and runtime().null_device_of(address) != torch.cuda.current_device():
                raise RuntimeError(f"argument {number} is not memory of the current device")
        message = ctypes.create_string_buffer(300)
        with _lock:
            if _interpreter(text).simt_launch(name, grid, block, arguments, 0, 1, message, len(message)):
                raise RuntimeError(message.value.decode())
        return 0
    except Exception as error:
        print(f"NULL CUDA: {name.decode()}: {error!r}", file=sys.stderr)
        return 719  # CUDA_ERROR_LAUNCH_FAILED


def install():
    """Handle all launches, and keep the source of each kernel that CuPy generates."""
    runtime().null_on_launch(_launch)
    compiler = sys.modules["cupy.cuda.compiler"]
    compile_module = compiler._compile_module_with_cache

    def compile_and_keep(source, *args, **kwargs):
        module = compile_module(source, *args, **kwargs)
        _sources[module.ptr] = source
        return module

    compiler._compile_module_with_cache = compile_and_keep


def _operand(declaration, dtype, address):
    """Return a NumPy view of a scalar or of a CArray, which holds a pointer, a size, a shape and strides."""
    array = re.search(r"CArray<.*, (\d+), \w+, \w+>", declaration)
    if not array:
        return np.frombuffer(ctypes.string_at(address, dtype.itemsize), dtype)[0]
    dims = int(array[1])
    data, size, *rest = (ctypes.c_int64 * (2 + 2 * dims)).from_address(address)
    if not size:
        return np.empty(rest[:dims], dtype)
    if runtime().null_device_of(data) != torch.cuda.current_device():
        raise RuntimeError(f"{declaration} is not memory of the current device")
    layout = {
        "version": 3,
        "data": (data, False),
        "typestr": dtype.str,
        "shape": tuple(rest[:dims]),
        "strides": tuple(rest[dims:]),
    }
    return np.asarray(SimpleNamespace(__array_interface__=layout))


def _scatter(values, indices, _count, _right, size, out):
    assert out.size == size, "only vectors are supported"
    out.flat[indices] = values
    return out


SPECIAL = {
    "copy": lambda x, _out: x,
    "fill": lambda x, _out: x,
    "arange": lambda start, step, out: start + step * np.arange(out.size),
    "take": lambda x, indices, _left, _count, _right, size, _out: x.reshape(size).take(indices, mode="wrap"),
    "scatter_update": _scatter,
    "getitem_mask": lambda x, mask, _positions, out: x[mask].reshape(out.shape),
    # A cumulative sum first adds up blocks of 512 elements.
    "bsum_shfl": lambda x, out: np.add.reduceat(x, range(0, x.size, 512), dtype=out.dtype),
    "scan_naive": lambda _block_sums, x, _out: x.cumsum(),
}
"""CuPy's kernels whose arguments are not those of NumPy's function."""


def _launch_cupy(name, module, arguments):
    """Run an elementwise kernel or a reduction of CuPy, such as cupy_add__float32, with NumPy."""
    operation = name.removeprefix("cupy_").partition("__")[0].removesuffix("_with_dtype")
    function = SPECIAL.get(operation) or getattr(np, operation, None)
    declared = re.search(rf"void {name}\((.*?), CIndexer<[^>]*> (_ind|_in_ind)", _sources.get(module, ""))
    if not declared or not function:
        lacking.append(f"CuPy's kernel {operation}")
        raise NotImplementedError("the null runtime has no values for this kernel of CuPy")
    declarations = re.findall(r"(?:[^,<]|<[^>]*>)+", declared[1])
    dtypes = [
        np.dtype(TYPES[re.search(r"(?:const )?(?:CArray<)?([\w ]+?)(?:,| \w+$)", one.strip())[1]])
        for one in declarations
    ]
    *inputs, out = (
        _operand(*pair, arguments[number])
        for number, pair in enumerate(zip(declarations, dtypes, strict=True))
    )
    with np.errstate(all="ignore"):  # CuPy puts the reduced axes first.
        if declared[2] == "_in_ind":
            found = function(inputs[0].reshape(-1, *out.shape), axis=0)
        else:
            found = function(*inputs, out) if operation in SPECIAL else function(*inputs)
        np.copyto(out, found, casting="unsafe")
    return 0
