"""Compile every kernel with the real NVRTC, from the text and options that the launcher passes to it."""

import ctypes
import json
import re
from importlib import metadata

import pytest
from simt.interpreter import FILES
from standin.build import cached_build

from hpc_fl.compression.backends.cupy_launcher import OPTIONS, source

ARCHITECTURES = (75, 80, 90, 100, 120)  # One for each major compute capability.
MAX_STACK_BYTES = 24  # sign_pack spills six registers on sm_100.
DIAGNOSTICS = (
    "--ptxas-options=-v",
    "--no-cache",  # A result from the driver's cache would come without the assembler's report.
    "--diag-suppress=177",  # No file uses every function of common.cuh.
)


@pytest.fixture(scope="module")
def nvrtc(need):
    """Load NVRTC from NVIDIA's wheel. It needs neither a driver nor a GPU."""
    files = [file for wheel in metadata.distributions(name="nvidia-cuda-nvrtc") for file in wheel.files]
    need(files, "the package nvidia-cuda-nvrtc")
    paths = {file.name.partition(".so.")[0]: file.locate() for file in files}
    ctypes.CDLL(paths["libnvrtc-builtins"])  # NVRTC opens it by name.
    return ctypes.CDLL(paths["libnvrtc"])


def compile_cubin(nvrtc, text, architecture):
    """Return the size of the binary, which is 0 after an error, and the compiler's log."""
    program = ctypes.c_void_p()
    size = ctypes.c_size_t()
    options = [option.encode() for option in (*OPTIONS, *DIAGNOSTICS, f"-arch=sm_{architecture}")]
    assert nvrtc.nvrtcCreateProgram(ctypes.byref(program), text.encode(), b"kernels.cu", 0, None, None) == 0
    failed = nvrtc.nvrtcCompileProgram(program, len(options), (ctypes.c_char_p * len(options))(*options))
    nvrtc.nvrtcGetProgramLogSize(program, ctypes.byref(size))
    log = ctypes.create_string_buffer(size.value)
    nvrtc.nvrtcGetProgramLog(program, log)
    nvrtc.nvrtcGetCUBINSize(program, ctypes.byref(size))
    nvrtc.nvrtcDestroyProgram(ctypes.byref(program))
    return 0 if failed else size.value, log.value.decode()


def compile_once(nvrtc, text, architecture):
    """Like compile_cubin, but reuse the result while the text, the options and the compiler are unchanged."""

    def build(folder):
        (folder / "result.json").write_text(json.dumps(compile_cubin(nvrtc, text, architecture)))

    inputs = text, OPTIONS, DIAGNOSTICS, architecture, metadata.version("nvidia-cuda-nvrtc")
    return json.loads((cached_build(inputs, build) / "result.json").read_text())


@pytest.mark.wide(times=2)
@pytest.mark.parametrize(
    "architecture",
    [*(pytest.param(sm, marks=pytest.mark.slow) for sm in ARCHITECTURES[:-1]), ARCHITECTURES[-1]],
)
@pytest.mark.parametrize("file", FILES)
def test_kernels_compile_without_warnings_or_arrays_in_local_memory(nvrtc, file, architecture):
    size, log = compile_once(nvrtc, source(file), architecture)
    assert size, log
    assert "warning" not in log, log
    frames = dict(re.findall(r"entry function '(\w+)'.*?(\d+) bytes stack frame", log, re.DOTALL))
    assert set(frames) == set(re.findall(r"^KERNEL\(\w+\)\s*(\w+)\(", source(file), re.MULTILINE))
    if file == "sign" and architecture >= 100:  # A known miss, which benchmarks/README.md lists.
        assert MAX_STACK_BYTES < int(frames.pop("sign_pack")) <= 104
    assert max(map(int, frames.values())) <= MAX_STACK_BYTES, frames


def test_a_host_header_is_reported_as_an_error(nvrtc):
    size, log = compile_cubin(nvrtc, "#include <cstdio>", ARCHITECTURES[0])
    assert not size
    assert "cstdio" in log
