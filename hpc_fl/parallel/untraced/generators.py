"""One stream of random numbers for a model whose layers are on several GPUs.

Activation checkpointing restores only the generators of the GPUs that hold its arguments. A layer on another
GPU would recompute its dropout with other masks, and get a wrong gradient. So the state of the generator
follows the computation from GPU to GPU. A GPU gets its own stream back when the model returns, because noise
that other code draws on two GPUs must be independent.

Between two computations, the stream is at its *home*, which is the first GPU. In a backward pass, the other
generators are *parked* at a new seed. One with another seed has been restored by a recomputation, and is
the home until that recomputation ends and puts the parked state back.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import NamedTuple

import torch
from torch import Tensor


class _Shown(NamedTuple):
    """The state that a generator had, and the stream's state that it has been given."""

    own: Tensor
    stream: Tensor


class SharedStream:
    """Hands the state of one GPU's default generator on to the next GPU that computes.

    Args:
        devices: The devices of the model. Only the GPUs among them take part.
    """

    def __init__(self, devices: tuple[torch.device, ...]) -> None:
        self._gpus = tuple(device for device in devices if device.type == "cuda")
        self._home = next(iter(self._gpus), None)
        self._holder: torch.device | None = None
        self._own_states: dict[torch.device, Tensor] = {}
        self._shown: dict[torch.device, _Shown] = {}
        self._parked_seeds: dict[torch.device, int] = {}
        self._backward_passes = 0

    def begin(self, home: torch.device | None = None) -> None:
        """Begin a computation. Outside :meth:`backward_pass`, ``home`` replaces the last one's home."""
        self.withdraw()
        if home in self._gpus:
            self._home = home
        self._home = self._holder = self._find_home()

    def move_to(self, device: torch.device) -> None:
        """Let ``device`` draw the next numbers of the stream."""
        if self._holder is None or device == self._holder or device not in self._gpus:
            return
        if device != self._home and device not in self._own_states:
            self._own_states[device] = _generator(device).get_state()
        _generator(device).set_state(_generator(self._holder).get_state())
        self._holder = device

    def end(self) -> None:
        """Leave the stream at its home, and give every other GPU its own state again."""
        if self._home is not None:
            self.move_to(self._home)
        _restore(self._own_states)
        self._own_states = {}
        self._holder = None

    def show(self, device: torch.device) -> None:
        """Give ``device`` the stream's state until :meth:`withdraw`, for a checkpoint that is to save it."""
        home = self._find_home()
        if home is None or device == home or device not in self._gpus or device in self._shown:
            return
        self._shown[device] = _Shown(_generator(device).get_state(), _generator(home).get_state())
        _generator(device).set_state(self._shown[device].stream)

    def withdraw(self) -> None:
        """Undo :meth:`show`, except for a generator that other code has set since."""
        while self._shown:
            gpu, shown = self._shown.popitem()
            if torch.equal(_generator(gpu).get_state(), shown.stream):
                _generator(gpu).set_state(shown.own)

    @contextmanager
    def backward_pass(self) -> Iterator[None]:
        """Surround a backward pass, which may interrupt a computation or another backward pass."""
        self.withdraw()
        source = self._holder or self._find_home()
        if source is None:
            yield
            return
        interrupted = self._home, self._holder, self._own_states, self._parked_seeds
        states = {gpu: _generator(gpu).get_state() for gpu in self._gpus}
        _generator(self._gpus[0]).set_state(states[source])
        # A scripted function or a kernel draws from a parked generator, and needs other numbers in each pass.
        self._backward_passes += 1
        self._parked_seeds = {gpu: _seed(states[gpu], gpu, self._backward_passes) for gpu in self._gpus[1:]}
        for gpu, seed in self._parked_seeds.items():
            _generator(gpu).manual_seed(seed)
        self._holder = None
        self._own_states = {}
        try:
            yield
        finally:
            self.withdraw()
            states[source] = _generator(self._find_home() or source).get_state()
            _restore(states)
            self._home, self._holder, self._own_states, self._parked_seeds = interrupted

    def _find_home(self) -> torch.device | None:
        if not self._parked_seeds:
            return self._home
        for gpu, seed in self._parked_seeds.items():
            if gpu not in self._shown and _generator(gpu).initial_seed() != seed:
                return gpu
        return self._gpus[0]


def _seed(state: Tensor, gpu: torch.device, number: int) -> int:
    """Derive a seed of 56 bits from a generator's state, its GPU and the number of a pass."""
    digest = blake2b(state.numpy().tobytes() + f"{gpu} {number}".encode(), digest_size=7)
    return int.from_bytes(digest.digest())


def _restore(states: dict[torch.device, Tensor]) -> None:
    for gpu, state in states.items():
        _generator(gpu).set_state(state)


def _generator(gpu: torch.device) -> torch.Generator:
    return torch.cuda.default_generators[gpu.index]
