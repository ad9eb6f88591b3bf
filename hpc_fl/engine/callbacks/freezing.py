"""Follows the parameters whose ``requires_grad`` the user's code changes during a run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.callbacks.server import ServerCallback
from hpc_fl.errors import few
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.executor import Trained
from hpc_fl.training.optim import preserve_values


class UnfrozenLayers(Callback):
    """Reports once that a parameter that was built frozen, and so is in no update, is unfrozen.

    Args:
        model: The rank's model.
        by_parties: The live set of the parameters that a party's training has unfrozen.
        report: Receives the description, and may raise.
    """

    may_run_late = True

    def __init__(self, model: FlatModel, by_parties: set[str], report: Callable[[str], None]) -> None:
        self._model = model
        self._by_parties = by_parties
        self._report = report
        self._has_reported = False

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        unfrozen = sorted(self._by_parties.union(self._model.unfrozen()))
        if unfrozen and not self._has_reported:
            self._has_reported = True
            self._report(
                f"the run does not train {few(unfrozen)}: what is frozen when the model is built, or by its "
                "train method, cannot be unfrozen later. If it should train, start a new run in which it has "
                "requires_grad=True, and set that to False in a callback's before_round while it must not."
            )


class FrozenLayers(ServerCallback):
    """Keeps the global values of the parameters that are frozen on all ranks. Every rank must have it.

    Their updates are zero, but the server's momentum or a codec's residual would still move them.

    Args:
        model: The rank's model.
        transport: The ranks that hold the same part of the model.
    """

    def __init__(self, model: FlatModel, transport: Transport) -> None:
        self._model = model
        self._transport = transport
        self._moved: set[str] = set()

    def before_round(self, round_: int) -> None:
        self._moved = set()

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        # A model that freezes its own layers in turn has trained some of those that are frozen now.
        for segment, parameter in zip(self._model.segments, self._model.parameters, strict=True):
            if parameter.requires_grad or segment.of(trained.update).any():
                self._moved.add(segment.name)

    def around_server_step(self, params: Tensor) -> AbstractContextManager[None]:
        segments = self._model.segments
        frozen = [
            index
            for index, parameter in enumerate(self._model.parameters)
            if not parameter.requires_grad and segments[index].name not in self._moved
        ]
        on_all_ranks = set(frozen).intersection(*allgather_json(self._transport, frozen))
        return preserve_values([segments[index].of(params) for index in on_all_ranks])
