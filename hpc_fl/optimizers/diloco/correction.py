"""Applies the correction of :mod:`hpc_fl.strategies.delay` to the outer steps of a script.

A *coarse* codec, such as 1-bit or top-k, leaves much of each update in the error-feedback residual. That
delay can make the outer momentum oscillate. The correction extrapolates the outer step, and a *guard* damps
the residuals if the run oscillates all the same.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final
from weakref import proxy

import torch
from torch import Tensor

from hpc_fl.compression import Codec
from hpc_fl.core.state import flatten_state, substate
from hpc_fl.exchange import Exchange
from hpc_fl.exchange.oscillation import OscillationGuard
from hpc_fl.exchange.upgrade import upgrade_guards
from hpc_fl.optimizers.diloco.across_islands import AcrossIslands
from hpc_fl.optimizers.diloco.local_work import LocalWork
from hpc_fl.strategies import FedAvgM, Strategy
from hpc_fl.strategies.delay import SCRIPT, FeedbackDelay, momentum_of
from hpc_fl.training.context import Round

logger = logging.getLogger(__name__)
_STATE: Final = "correction"


class Correction:
    """An outer optimiser's delay compensation and each fragment's oscillation guard, equal on all islands.

    Args:
        server: The outer optimiser.
        codec: The codec, or None if nothing waits in a residual.
        switch: Whether to correct. None corrects a new run, and continues a saved state as it began.
        was_corrected: Whether a state that does not name its method was corrected.

    Attributes:
        is_coarse: Whether the codec is coarse. Otherwise only a guard that has raised an alarm is saved.
        matters: Whether the codec is or may be coarse. Otherwise there is nothing to agree on.
    """

    def __init__(
        self,
        server: Strategy,
        codec: Codec | None,
        switch: bool | None = None,
        *,
        was_corrected: bool = False,
    ) -> None:
        self.server = server
        self._switch = switch
        self._was_corrected = was_corrected
        self._delay = FeedbackDelay(codec, codec is not None, SCRIPT)
        has_feedback = bool(getattr(codec, "needs_feedback", False))
        self.is_coarse = self._delay.is_long
        self.matters = self.is_coarse or (has_feedback and self._delay.is_unknown)
        self._is_on = (switch is None or bool(switch)) and has_feedback
        # torch.distributed.checkpoint refuses an earlier checkpoint that lacks any entry of a new state.
        self._is_saved = self.is_coarse and (has_feedback or was_corrected)
        self._local_lr = 0.0
        self._is_adaptive = False
        self._has_begun = False
        self._last_warning = ""

    def attach(self, across: AcrossIslands, exchanges: Sequence[Exchange]) -> None:
        """Give the exchange of each fragment a new guard, if it needs one."""
        self._across = across
        self._exchanges = exchanges
        # A single island encodes nothing, and so has no residuals.
        self._delay = replace(self._delay, has_residuals=across.transport.size > 1)
        for exchange in exchanges:
            exchange.guard = self._new_guard()

    def _new_guard(self) -> OscillationGuard | None:
        warn = partial(Correction._warn, proxy(self))  # A cycle would keep the exchanges' buffers.
        return self._delay.guard(momentum_of(self.server), warn) if self._is_on else None

    def _warn(self, text: str) -> None:
        if self._across.transport.rank == 0 and text != self._last_warning:  # The fragments warn alike.
            logger.warning("%s: %s", self._across.island.words.name, text)
        self._last_warning = text

    def agree_on(self, work: LocalWork) -> None:
        """Learn the islands' inner optimisers from their ``work`` since the last send (collective)."""
        if not self.matters:
            return
        highest = self._across.highest(steps=work.steps, lr=float(work.lr), is_sgd=work.is_sgd)
        if not highest["steps"]:
            return
        self._local_lr = highest["lr"]
        self._is_adaptive = not highest["is_sgd"]

        # The warnings depend on the inner optimiser, which is first known now.
        if not self._has_begun and self._across.island.first:
            only_averages = isinstance(self.server, FedAvgM) and not self.server.momentum
            name = "fedavg" if only_averages else getattr(self.server, "name", "")
            for text in self._delay.accuracy_warnings(name, local_is_adaptive=self._is_adaptive):
                self._warn(f"codec: {text}")
        self._has_begun = True

    def serve(self, exchange: Exchange) -> None:
        """Tell the guard of an exchange that is about to begin the learning rate, and which islands count."""
        islands = set(range(self._across.transport.size))
        lr = self._local_lr
        exchange.serve(Round(), lambda excluded: Round(counted=(*islands - {*excluded},), local_lr=lr))
        exchange.guard = exchange.guard or self._new_guard()  # The script may have set a momentum since.
        if exchange.guard:
            exchange.guard.is_bounded = self._is_adaptive

    @property
    def round(self) -> Round:
        """The round of an outer step, with its extrapolation."""
        rounds = self._delay.extrapolation(self.server, local_is_adaptive=self._is_adaptive)
        return Round(lookahead=rounds if self._is_on else 0.0)

    def guard_state(self, number: int) -> dict[str, Tensor]:
        """Return the entries of :meth:`state` for a fragment's guard. The first one's have no prefix."""
        guard = self._exchanges[number].guard
        state = guard.state() if guard and (self.is_coarse or guard.detected) else {}
        return flatten_state({f"guard.{number}": state}) if number else state

    def state(self) -> dict[str, Tensor]:
        """Return the method and the guards, on the host."""
        values = [self._is_on, self._local_lr, self._is_adaptive]
        state = {_STATE: torch.tensor(values, dtype=torch.float64, device="cpu")} if self._is_saved else {}
        for number in range(len(self._exchanges)):
            state |= self.guard_state(number)
        return state

    def faults(self, state: Mapping[str, Tensor]) -> Iterator[str]:
        """Check a saved state, which must name the same method on all ranks (collective)."""
        saved = state.get(_STATE, torch.tensor([self._was_corrected, 0, 0]))
        is_on = saved.shape == (3,) and bool(saved[0])
        [is_on_anywhere] = self._across.max(int(is_on))
        if is_on_anywhere != is_on or saved.shape != (3,):
            yield f"{_STATE} is missing, or is not that of the other ranks"

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Continue from a :meth:`state`, or from a state of an earlier release."""
        state = upgrade_guards(state)
        saved = state[_STATE].tolist() if _STATE in state else (self._was_corrected, 0.0, False)
        was_on = bool(saved[0])
        self._local_lr = saved[1]
        self._is_adaptive = bool(saved[2])

        # Unless the user has decided, a run continues with or without the correction, as it began.
        if self._switch is None and self.is_coarse:
            if not was_on and _STATE not in state and self._exchanges[0].guard and self._across.island.first:
                self._warn(
                    "the saved state continues as it began, with a momentum that error feedback can make "
                    "diverge. Pass delay_compensation=True to correct it."
                )
            self._is_on = was_on

        self.attach(self._across, self._exchanges)
        for number, exchange in enumerate(self._exchanges):
            if exchange.guard:
                exchange.guard.restore(substate(state, f"guard.{number}") if number else state)
