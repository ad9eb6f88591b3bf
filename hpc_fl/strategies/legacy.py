"""Algorithms as the first release (6520c21) wanted them written: they run as they are.

There a party's gradients were changed by ``correction``, and an algorithm of parties with models of their own
had other names for its steps. :func:`agreed` and :func:`decentralised` give such a one today's interface.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter, signature
from typing import Any, Final, TypeVar, cast

from torch import Tensor

from hpc_fl.state import PartyStates
from hpc_fl.training.executor import Corrected, StepHook

S = TypeVar("S")
Correction = Callable[[Sequence[int], Tensor, Tensor, Tensor], None]
"""(party_ids, params, grads, received): changes the gradients in place before a local step."""


class AgreedNames:
    """What an algorithm of one agreed model had besides; its subclasses may call or replace it."""

    def correction(self, state: dict[str, Tensor], parties: PartyStates) -> Correction | None:
        """The change to every local gradient of this round, if there is one."""
        return _correction(cast(Any, self).hook(state, parties))


class DecentralisedNames:
    """What the steps of an algorithm of parties with own models were called."""

    @property
    def overlaps(self) -> bool:
        return bool(cast(Any, self).overlap)

    def begin(self, own: Any, trainable: int) -> None:
        cast(Any, self).init(own)

    def bereave(self, own: Any, trainable: int) -> None:
        cast(Any, self).parties_gone(own)

    def correction(self, kept: PartyStates) -> Correction | None:
        return _correction(cast(Any, self).hook(kept))

    def offer(self, own: Any, local: Any, trainable: int) -> None:
        cast(Any, self).before_mixing(own, local)

    def settle(self, own: Any, mixed: Tensor, rate: float, trainable: int) -> None:
        cast(Any, self).after_mixing(own, mixed, rate)


def agreed(strategy: S) -> S:
    """``strategy``, or where it is written for the first release, the same with today's interface."""
    last = [*signature(cast(Any, strategy).apply).parameters.values()][-1]
    old = _replaces(strategy, AgreedNames) or (last.name == "trainable" and last.default is Parameter.empty)
    return cast(S, _Agreed(strategy)) if old else strategy


def decentralised(strategy: S) -> S:
    """The same for an algorithm of parties with models of their own."""
    return cast(S, _Mixing(strategy)) if _replaces(strategy, DecentralisedNames) else strategy


def _replaces(strategy: object, names: type) -> bool:
    """Whether the class of ``strategy`` has something of its own under one of the old ``names``."""
    return any(
        getattr(type(strategy), name, None) is not old
        for name, old in vars(names).items()
        if not name.startswith("_")
    )


class _Old:
    def __init__(self, strategy: Any) -> None:
        self._strategy: Final = strategy

    def __getattr__(self, name: str) -> Any:
        return getattr(self._strategy, name)


class _Agreed(_Old):
    def hook(self, state: dict[str, Tensor], parties: PartyStates) -> StepHook | None:
        return _hook(self._strategy.correction(state, parties))

    def apply(self, params: Tensor, mixed: Mapping[str, Tensor], state: dict[str, Tensor]) -> None:
        self._strategy.apply(params, mixed, state, len(params))


class _Mixing(_Old):
    @property
    def overlap(self) -> bool:
        return bool(self._strategy.overlaps)

    def init(self, own: Any) -> None:
        self._strategy.begin(own, len(own.model))

    def parties_gone(self, own: Any) -> None:
        self._strategy.bereave(own, len(own.model))

    def hook(self, kept: PartyStates) -> StepHook | None:
        return _hook(self._strategy.correction(kept))

    def before_mixing(self, own: Any, local: Any) -> None:
        self._strategy.offer(own, local, len(own.model))

    def mass(self, own: Any) -> float:
        return own.mixed["mass"].item() if "mass" in own.mixed else 1.0

    def after_mixing(self, own: Any, mixed: Tensor, rate: float) -> None:
        self._strategy.settle(own, mixed, rate, len(own.model))


def _hook(correction: Correction | None) -> StepHook | None:
    return None if correction is None else Corrected(correction)


def _correction(hook: StepHook | None) -> Correction | None:
    """Takes vectors for a single party, as the first release did."""
    if hook is None:
        return None

    def correct(party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        hook.gradient(party_ids, *(x.view(-1, x.shape[-1]) for x in (params, grads, received)))

    return correct
