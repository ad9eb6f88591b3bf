"""Adapters that run strategies written for the interface of the first release (6520c21).

That interface changed gradients through ``correction``, and had other method names for gossip strategies.
:func:`adapt_global_strategy` and :func:`adapt_gossip_strategy` wrap such a strategy in the current interface.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter, signature
from typing import Any, Final, TypeVar, cast

from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.training.executor import GradientHook, StepHook

S = TypeVar("S")
Correction = Callable[[Sequence[int], Tensor, Tensor, Tensor], None]
"""A function (party_ids, params, grads, received) that changes the gradients in place before a local step."""


class AgreedNames:
    """The first release's method of global-model strategies, which old subclasses may call or override."""

    def correction(self, state: dict[str, Tensor], parties: PartyStates) -> Correction | None:
        """Return the function that modifies this round's local gradients, if any. Superseded by ``hook``."""
        return _correction(cast(Any, self).hook(state, parties))


class DecentralisedNames:
    """The first release's method names of gossip strategies, which forward to the current methods."""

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


def adapt_global_strategy(strategy: S) -> S:
    """Wrap a global-model strategy in an adapter if it uses the first release's interface."""
    last_parameter = [*signature(cast(Any, strategy).apply).parameters.values()][-1]
    requires_trainable = last_parameter.name == "trainable" and last_parameter.default is Parameter.empty
    if _overrides_any(strategy, AgreedNames) or requires_trainable:
        return cast(S, _GlobalModelAdapter(strategy))
    return strategy


def adapt_gossip_strategy(strategy: S) -> S:
    """Wrap a gossip strategy in an adapter if it uses the first release's interface."""
    return cast(S, _GossipAdapter(strategy)) if _overrides_any(strategy, DecentralisedNames) else strategy


def _overrides_any(strategy: object, names: type) -> bool:
    """Return whether the strategy's class overrides any public member of the class ``names``."""
    return any(
        getattr(type(strategy), name, None) is not member
        for name, member in vars(names).items()
        if not name.startswith("_")
    )


class _Adapter:
    def __init__(self, strategy: Any) -> None:
        self._strategy: Final = strategy

    def __getattr__(self, name: str) -> Any:
        return getattr(self._strategy, name)


class _GlobalModelAdapter(_Adapter):
    def hook(self, state: dict[str, Tensor], parties: PartyStates) -> StepHook | None:
        return _hook(self._strategy.correction(state, parties))

    def apply(self, params: Tensor, mixed: Mapping[str, Tensor], state: dict[str, Tensor]) -> None:
        self._strategy.apply(params, mixed, state, len(params))


class _GossipAdapter(_Adapter):
    def __init__(self, strategy: Any) -> None:
        super().__init__(strategy)
        # A strategy without our base class lacks the attributes by which its mixer is chosen.
        self.needs_exact_mean: bool = getattr(strategy, "needs_exact_mean", True)
        for name in ("follows_mixing", "repeats_mixing", "sums_mixing", "tracks_gradients"):
            setattr(self, name, getattr(strategy, name, False))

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
    return None if correction is None else GradientHook(correction)


def _correction(hook: StepHook | None) -> Correction | None:
    """Convert a hook into a correction, which also accepts a single party's vectors instead of rows."""
    if hook is None:
        return None

    def correct(party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        hook.gradient(party_ids, *(x.view(-1, x.shape[-1]) for x in (params, grads, received)))

    return correct
