"""A CUDA stream on which work is captured as graphs, and replayed beside the work of other streams."""

import gc
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

import torch


class CaptureStream:
    """A stream with its own random generator, and with one memory pool for all its graphs.

    Graphs that run at the same time must not have been captured on one stream, because cuBLAS keeps a
    workspace for each stream. Nor may they share a generator's state.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        # torch deals out a few streams of each priority in turn. The checkpoint's thread takes those of the
        # default priority, and its copies must never be part of a capture.
        self._stream = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        self._pool = torch.cuda.graph_pool_handle()
        self._default_generator = torch.cuda.default_generators[device.index]
        self._usual_state = self._default_generator.graphsafe_get_state()
        self._own_state = self._default_generator.clone_state()

    @contextmanager
    def after(self, caller: torch.cuda.Stream) -> Iterator[None]:
        """Queue the block's work on this stream, behind the work that the current stream ``caller`` has.

        The block seeds and draws from the GPU's default generator as usual, and leaves it advanced.
        """
        self._stream.wait_stream(caller)
        self._default_generator.graphsafe_set_state(self._own_state)
        torch.cuda.set_stream(self._stream)
        try:
            yield
        finally:
            torch.cuda.set_stream(caller)
            self._default_generator.graphsafe_set_state(self._usual_state)
            self._default_generator.set_state(self._own_state.get_state())

    def join(self, caller: torch.cuda.Stream) -> None:
        """Make the later work of ``caller`` wait for all that this stream has. The host does not wait."""
        caller.wait_stream(self._stream)

    def capture(self, work: Callable[[], object]) -> Callable[[], None]:
        """Record the kernels that ``work`` launches, and return a function that runs them.

        Both must be called inside :meth:`after`.
        """
        graph = torch.cuda.CUDAGraph()
        with ExitStack() as at_end:
            if gc.isenabled():  # Collecting an earlier graph would invalidate the capture.
                gc.disable()
                at_end.callback(gc.enable)
            graph.capture_begin(self._pool, capture_error_mode="thread_local")  # Other threads may use CUDA.
            try:
                work()
            except BaseException:
                self._abandon(graph)
                raise
            graph.capture_end()
        return graph.replay

    def _abandon(self, graph: torch.cuda.CUDAGraph) -> None:
        """End a capture whose work has raised an error, so that the stream can take ordinary work."""
        try:
            with warnings.catch_warnings(action="ignore"):  # The graph may be empty.
                graph.capture_end()
        except RuntimeError:
            # CUDA has invalidated the capture. torch then leaves its allocator and the generator in it.
            with suppress(RuntimeError):
                torch._C._cuda_endAllocateToPool(self._device.index, self._pool)
            self._own_state = self._own_state.clone_state()
            self._default_generator.graphsafe_set_state(self._own_state)


@contextmanager
def refusing_waits() -> Iterator[None]:
    """Make torch raise RuntimeError instead of waiting for a GPU, which would invalidate a capture.

    This holds for all threads, so use it only while no other thread works on a GPU.
    """
    mode = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # torch calls the mode a prototype.
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(mode)
