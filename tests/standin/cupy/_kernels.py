"""cupy.cuda.Module: compile CUDA source for the SIMT interpreter and launch its kernels."""

import re
import threading

from cupy._array import operand, trace_kernel
from simt import interpreter

from standin.activity import report
from standin.runtime import device_index

_lock = threading.Lock()  # The interpreter's state is global.


class Module:
    def load(self, cubin):
        if not cubin.endswith(b"\0"):  # CuPy's compiler returns the binary without its last byte.
            raise RuntimeError("CUDA_ERROR_INVALID_IMAGE: the binary is incomplete")
        self._source = cubin[:-1].decode()
        self._interpreter = interpreter.Interpreter(interpreter.compiled(self._source, {}))

    def get_function(self, name):
        parameters = re.search(rf"^KERNEL\(\w+\)\s*{name}\(([^)]*)\)", self._source, re.MULTILINE)[1].split(
            ","
        )
        writable = [not parameter.strip().startswith("const ") for parameter in parameters]

        def launch(grid, block, args, stream=None):
            if stream is not None:
                with stream:
                    return launch(grid, block, args)
            (blocks,), (threads,) = grid, block
            if blocks < 1 or not 1 <= threads <= 1024:
                raise RuntimeError(f"CUDA_ERROR_INVALID_VALUE: {name} got grid {grid} and block {block}")
            report("launch", name, device_index())
            trace_kernel(
                name, args, [array for array, is_written in zip(args, writable, strict=True) if is_written]
            )
            with _lock:
                self._interpreter.launch("module", name, blocks, threads, operand(args))
            return None

        return launch
