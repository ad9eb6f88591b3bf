"""One stream of random numbers for a model whose layers are on several GPUs.

Activation checkpointing restores only the generators of the GPUs that hold its arguments. A layer on another
GPU would recompute its dropout with other masks, and get a wrong gradient. So the state of the generator
follows the computation from GPU to GPU. A GPU gets its own stream back when the model returns, because noise
that other code draws on two GPUs must be independent.

Between two computations, the stream is in the *resting GPU*, which is the first. A backward pass gives every
other GPU a *sentinel seed*. If that seed changes, activation checkpointing has restored that GPU's generator
for a recomputation. That GPU is then the resting one, until the recomputation puts the sentinel back.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import NamedTuple

import torch
from torch import Tensor


class _Loan(NamedTuple):
    """The state that a generator had, and the stream's state that it has been given."""

    original: Tensor
    lent: Tensor


class SharedRngState:
    """Hands the state of one GPU's default generator on to the next GPU that computes.

    Args:
        devices: The devices of the model. Only the GPUs among them take part.
    """

    def __init__(self, devices: tuple[torch.device, ...]) -> None:
        self._gpus = tuple(device for device in devices if device.type == "cuda")
        self._resting_gpu = next(iter(self._gpus), None)
        self._active_gpu: torch.device | None = None
        self._saved_states: dict[torch.device, Tensor] = {}
        self._loans: dict[torch.device, _Loan] = {}
        self._sentinel_seeds: dict[torch.device, int] = {}
        self._backward_passes = 0

    def begin(self, resting_gpu: torch.device | None = None) -> None:
        """Begin a computation. Outside :meth:`backward_pass`, ``resting_gpu`` replaces the last one."""
        self.undo_lending()
        if resting_gpu in self._gpus:
            self._resting_gpu = resting_gpu
        self._resting_gpu = self._active_gpu = self._find_resting_gpu()

    def move_to(self, device: torch.device) -> None:
        """Let ``device`` draw the next numbers of the stream."""
        if self._active_gpu is None or device == self._active_gpu or device not in self._gpus:
            return
        if device != self._resting_gpu and device not in self._saved_states:
            self._saved_states[device] = _generator(device).get_state()
        _generator(device).set_state(_generator(self._active_gpu).get_state())
        self._active_gpu = device

    def end(self) -> None:
        """Leave the stream in the resting GPU, and give every other GPU its own state again."""
        if self._resting_gpu is not None:
            self.move_to(self._resting_gpu)
        _restore(self._saved_states)
        self._saved_states = {}
        self._active_gpu = None

    def lend_state(self, device: torch.device) -> None:
        """Copy the stream's state to ``device`` for a while, so that activation checkpointing saves it."""
        resting_gpu = self._find_resting_gpu()
        if resting_gpu is None or device == resting_gpu or device not in self._gpus or device in self._loans:
            return
        self._loans[device] = _Loan(_generator(device).get_state(), _generator(resting_gpu).get_state())
        _generator(device).set_state(self._loans[device].lent)

    def undo_lending(self) -> None:
        """Undo :meth:`lend_state`, except for a generator that other code has set since."""
        while self._loans:
            gpu, loan = self._loans.popitem()
            if torch.equal(_generator(gpu).get_state(), loan.lent):
                _generator(gpu).set_state(loan.original)

    @contextmanager
    def backward_pass(self) -> Iterator[None]:
        """Surround a backward pass, which may interrupt a computation or another backward pass."""
        self.undo_lending()
        source = self._active_gpu or self._find_resting_gpu()
        if source is None:
            yield
            return
        outer_state = self._resting_gpu, self._active_gpu, self._saved_states, self._sentinel_seeds
        states = {gpu: _generator(gpu).get_state() for gpu in self._gpus}
        _generator(self._gpus[0]).set_state(states[source])
        # A scripted function or a kernel draws from a sentinel seed, and needs other numbers in each pass.
        self._backward_passes += 1
        self._sentinel_seeds = {
            gpu: _derive_seed(states[gpu], gpu, self._backward_passes) for gpu in self._gpus[1:]
        }
        for gpu, seed in self._sentinel_seeds.items():
            _generator(gpu).manual_seed(seed)
        self._active_gpu = None
        self._saved_states = {}
        try:
            yield
        finally:
            self.undo_lending()
            states[source] = _generator(self._find_resting_gpu() or source).get_state()
            _restore(states)
            self._resting_gpu, self._active_gpu, self._saved_states, self._sentinel_seeds = outer_state

    def _find_resting_gpu(self) -> torch.device | None:
        if not self._sentinel_seeds:
            return self._resting_gpu
        for gpu, seed in self._sentinel_seeds.items():
            if gpu not in self._loans and _generator(gpu).initial_seed() != seed:
                return gpu
        return self._gpus[0]


def _derive_seed(state: Tensor, gpu: torch.device, number: int) -> int:
    """Derive a seed of 56 bits from a generator's state, its GPU and the number of a pass."""
    digest = blake2b(state.numpy().tobytes() + f"{gpu} {number}".encode(), digest_size=7)
    return int.from_bytes(digest.digest())


def _restore(states: dict[torch.device, Tensor]) -> None:
    for gpu, state in states.items():
        _generator(gpu).set_state(state)


def _generator(gpu: torch.device) -> torch.Generator:
    return torch.cuda.default_generators[gpu.index]
