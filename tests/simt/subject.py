"""The CUDA backend on the interpreter, as a subject of the kernels' laws."""

from pathlib import Path

from laws.kernel_checks import Subject
from simt.interpreter import Interpreter, Order

from hpc_fl.compression.backends.backend import CheckedBackend, host_array
from hpc_fl.compression.backends.cuda import Cuda


def subject_on(launcher: Interpreter) -> Subject:
    return Subject(CheckedBackend(Cuda(launcher), host_array), lambda x: x.copy(), lambda x: x)


def subject(folder: Path, order: Order = Order.FORWARD, seed: int = 1) -> Subject:
    return subject_on(Interpreter(folder, order, seed))
