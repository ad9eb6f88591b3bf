"""cupy.cuda.Module: compile CUDA source for the SIMT interpreter and launch its kernels."""

import threading

from cupy._array import operand
from simt import interpreter

from standin.activity import report
from standin.runtime import device_index

_lock = threading.Lock()  # The interpreter's state is global.


class Module:
    def load(self, cubin):
        if not cubin.endswith(b"\0"):  # CuPy's compiler returns the binary without its last byte.
            raise RuntimeError("CUDA_ERROR_INVALID_IMAGE: the binary is incomplete")
        self._interpreter = interpreter.Interpreter(interpreter.compiled(cubin[:-1].decode(), {}))

    def get_function(self, name):
        def launch(grid, block, args):
            (blocks,), (threads,) = grid, block
            if blocks < 1 or not 1 <= threads <= 1024:
                raise RuntimeError(f"CUDA_ERROR_INVALID_VALUE: {name} got grid {grid} and block {block}")
            report("launch", name, device_index())
            with _lock:
                self._interpreter.launch("module", name, blocks, threads, operand(args))

        return launch
