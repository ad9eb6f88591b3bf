"""Optimisers and learning-rate schedules of a party, by torch's own names."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cached_property, partial
from itertools import pairwise
from statistics import fmean
from typing import Any, Final, Protocol

import torch
from torch import Tensor, nn
from torch.optim.sgd import sgd

from hpc_fl.errors import ModelError
from hpc_fl.multidevice import concatenate


@dataclass(eq=False)
class Sgd:
    """``torch.optim.SGD``, whose first step imports the compiler: 2.7 s of CPU time on every rank, for an
    update of one line. Here torch's function for that update is called without it: the same settings, the
    same bits. Raises ValueError for settings that torch refuses.
    """

    parameters: Sequence[Tensor]
    lr: float = 1e-3
    momentum: float = 0.0
    dampening: float = 0.0
    weight_decay: float = 0.0
    nesterov: bool = False
    _: KW_ONLY
    maximize: bool = False

    def __post_init__(self) -> None:
        for name in ("lr", "momentum", "weight_decay"):
            if not getattr(self, name) >= 0:
                raise ValueError(f"{name}: got {getattr(self, name)}, expected 0 or more")
        if self.nesterov and (self.momentum == 0 or self.dampening != 0):
            raise ValueError("nesterov needs a momentum above 0 and dampening 0")
        self.state: dict[Tensor, dict[str, Any]] = {parameter: {} for parameter in self.parameters}

    @torch.no_grad()
    def step(self, _: Any = None) -> None:
        """Moves every parameter that has a gradient."""
        parameters = [p for p in self.parameters if p.grad is not None]
        gradients = [p.grad for p in parameters if p.grad is not None]
        if parameters and not (self.momentum or self.weight_decay or self.maximize):
            torch._foreach_add_(parameters, gradients, alpha=-self.lr)  # all of them in one call
            return
        velocities: list[Tensor | None] = [self.state[p].get("momentum_buffer") for p in parameters]
        settings = {name: getattr(self, name) for name in _OWN_SGD}
        sgd(parameters, gradients, velocities, **settings)
        for parameter, velocity in zip(parameters, velocities, strict=True):
            self.state[parameter]["momentum_buffer"] = velocity


ELEMENTWISE: Final = frozenset(
    ("SGD", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta", "Rprop", "ASGD")
)
"""Optimisers of :mod:`torch.optim` that treat every element alike: they may run on one flat buffer, or on
many parties at once.
"""

_OWN_SGD: Final = frozenset(inspect.signature(Sgd).parameters) - {"parameters"}
"""Options with which SGD is :class:`Sgd`; with others (fused, differentiable) it is torch's."""


@contextmanager
def unmoved(views: Sequence[Tensor]) -> Iterator[None]:
    """Within it an optimiser may go over everything at once. ``views`` of it have no gradient, but zeros, by
    which momentum and weight decay move them: they are put back.
    """
    before = [view.clone() for view in views]
    yield
    for view, values in zip(views, before, strict=True):
        view.copy_(values)


class Stepper(Protocol):
    """What moves parameters along their ``.grad``: :class:`Sgd`, or an optimiser of :mod:`torch.optim`.
    ``state``: what it remembers of each of them, by torch's names.
    """

    state: Any

    def step(self, closure: Any = None) -> Any: ...


class Combined(torch.optim.Optimizer):
    """Optimisers of torch as one, each for parameters of its own: a step is a step of each.

    ``Combined(torch.optim.Muon(hidden), torch.optim.AdamW(others))`` goes where one optimiser is asked for.
    """

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        super().__init__([group for one in optimizers for group in one.param_groups], {})
        self._optimizers = optimizers

    def step(self, closure: Any = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        groups = iter(self.param_groups)  # load_state_dict() puts others here, and another state
        for one in self._optimizers:
            one.param_groups, one.state = [next(groups) for _ in one.param_groups], self.state
            one.step()
        return loss


class _MultiDeviceLbfgs(torch.optim.LBFGS):
    """L-BFGS whose flat gradient and history are split like the parameters. Torch's needs a single device."""

    def _gather_flat_grad(self) -> Tensor:
        grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in self.param_groups[0]["params"]]
        return concatenate([grad.to_dense().view(-1) for grad in grads])


@dataclass(frozen=True)
class OptimizerSpec:
    """``torch.optim.<name>(parameters, **options)``; ``schedule``, of torch or :func:`warmup_cosine`, changes
    its ``lr`` from round to round, or, where it takes ``steps`` steps a round, from each of them to the next.
    ``rest``: moves all but hidden matrices, at a rate that changes by the same factor; its own schedule does
    not count.

    Raises :class:`ModelError` at construction for a name or an option that torch does not have.
    """

    name: str = "SGD"
    options: Mapping[str, Any] = field(default_factory=lambda: {"lr": 0.1})
    schedule: str | None = None
    schedule_options: Mapping[str, Any] = field(default_factory=dict)
    steps: int = 1
    rest: OptimizerSpec | None = None
    _rates: list[float] = field(default_factory=list, init=False, repr=False, compare=False)
    _velocity: list[float] = field(default_factory=lambda: [1.0], init=False, repr=False, compare=False)
    _reached: list[float] = field(default_factory=lambda: [0.0], init=False, repr=False, compare=False)
    _rebased: dict[float, OptimizerSpec] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        try:
            self.stepper([nn.Parameter(torch.zeros(1, 1))], self.learning_rate(0), [True])
        except (TypeError, ValueError, AttributeError) as error:
            raise ModelError(f"torch.optim.{self.name}({dict(self.options)}): {error}") from error

    @property
    def elementwise(self) -> bool:
        """Whether it may run on a flat buffer instead of the parameters one by one."""
        return self.name in ELEMENTWISE

    @property
    def searches(self) -> bool:
        """Whether a step looks at the loss in several points."""
        return self.name == "LBFGS"

    @cached_property
    def plain_sgd(self) -> bool:
        """Whether a step is ``p -= lr * g`` and nothing else: no state, so the step can be one operation."""
        return self.name == "SGD" and not any(
            self.options.get(k) for k in ("momentum", "dampening", "weight_decay", "nesterov", "maximize")
        )

    def stepper(self, parameters: Sequence[Tensor], lr: float, hidden: Sequence[bool] = ()) -> Stepper:
        """The same as :meth:`make`, without torch's optimiser where it can do without: quick to start. With
        ``rest`` it is for all parameters; ``hidden``: which of them are hidden matrices.
        """
        if self.rest is not None:
            parts: dict[bool, list[Tensor]] = {True: [], False: []}  # a rank may have only one of them
            for parameter, one in zip(parameters, hidden, strict=True):
                parts[one].append(parameter)
            first, second = self._each(lr)
            return Combined(
                self.make([{"params": parts[True]}], first),
                self.rest.make([{"params": parts[False]}], second),
            )
        if self.name == "SGD" and self.options.keys() <= _OWN_SGD:
            return Sgd(parameters, **{**self.options, "lr": lr})
        return self.make(parameters, lr)

    def make(
        self, parameters: Sequence[Tensor] | Sequence[dict[str, Any]], lr: float | None = None
    ) -> torch.optim.Optimizer:
        """Create the optimiser for ``parameters``, with its learning rate replaced by ``lr`` if given."""
        options = dict(self.options) if lr is None else {**self.options, "lr": lr}
        kind = _MultiDeviceLbfgs if self.searches else getattr(torch.optim, self.name)
        optimizer = kind(parameters, **options)
        assert isinstance(optimizer, torch.optim.Optimizer)
        return optimizer

    def learning_rate(self, round_: int, step: int | None = None) -> float:
        """The learning rate of a local step in round ``round_``, both from 0; None: the mean of the round."""
        if self.schedule is None:
            return self._base_rate
        if step is None:
            return fmean(self.learning_rate(round_, one) for one in range(self.steps))
        place = round_ * self.steps + min(step, self.steps - 1)
        while len(self._rates) <= place:
            optimizer, scheduler = self._replay
            self._rates.append(float(optimizer.param_groups[0]["lr"]))
            optimizer.step()
            scheduler.step()
        return self._rates[place]

    def scheduled(self, lr: float, round_: int) -> float:
        """Return the rate of a round under this schedule if the optimiser's own rate were ``lr``."""
        if self.schedule is None:
            return lr
        if lr not in self._rebased:
            self._rebased[lr] = replace(self, options={**self.options, "lr": lr})
        return self._rebased[lr].learning_rate(round_)

    def set_rate(self, stepper: Stepper, round_: int, step: int) -> None:
        """Gives ``stepper``, made for this round, the learning rate of that step."""
        if self.steps > 1:
            groups = getattr(stepper, "param_groups", [vars(stepper)])  # torch's, or Sgd itself
            for group, rate in zip(groups, self._each(self.learning_rate(round_, step)), strict=True):
                group["lr"] = rate

    def _each(self, lr: float) -> tuple[float, ...]:
        """The learning rates of all that steps, where this one's is ``lr``."""
        return (lr,) if self.rest is None else (lr, self.rest._base_rate * (lr / self._base_rate))

    def reach(self, steps: int, round_: int = 0) -> float:
        """As many steps of plain SGD at the mean rate of ``round_`` as go as far as ``steps`` of it along a
        gradient that stays the same: with momentum m and one rate the sum over j = 1..steps of
        (1 - m^j) / (1 - m). Of other optimisers each step is one.
        """
        options = self.options if self.name == "SGD" else {}
        momentum = options.get("momentum", 0.0)
        while len(self._reached) <= steps:
            velocity = self._velocity[-1]  # of the first step 1: torch does not dampen the first gradient
            step = 1 + momentum * velocity if options.get("nesterov") else velocity
            self._reached.append(self._reached[-1] + (step if momentum else 1.0))
            self._velocity.append(velocity * momentum + 1 - options.get("dampening", 0.0))
        if self.steps == 1 or not self.learning_rate(round_):
            return self._reached[steps]
        lengths = (after - before for before, after in pairwise(self._reached[: steps + 1]))
        moved = sum(self.learning_rate(round_, step) * length for step, length in enumerate(lengths))
        return moved / self.learning_rate(round_)

    @property
    def longest(self) -> float:
        """For how many steps the schedule has rates: infinity but for those with an end (OneCycleLR)."""
        end = self.schedule_options.get("total_steps", math.inf)
        return math.inf if self.schedule is None else getattr(self._replay[1], "total_steps", end)

    @cached_property
    def _base_rate(self) -> float:
        default = inspect.signature(getattr(torch.optim, self.name)).parameters["lr"].default
        return float(self.options.get("lr", default))

    @cached_property
    def _replay(self) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
        optimizer = self.make([nn.Parameter(torch.zeros(1, 1))])
        if self.schedule == warmup_cosine.__name__:
            factor = partial(warmup_cosine, **self.schedule_options)
            return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
        schedule = getattr(torch.optim.lr_scheduler, str(self.schedule))
        return optimizer, schedule(optimizer, **self.schedule_options)


def warmup_cosine(step: int, *, total_steps: int, warmup: int = 0) -> float:
    """The share of the learning rate in ``step`` (from 0): it rises evenly in the first ``warmup`` steps, and
    falls as half a cosine until the end of all.
    """
    if step < warmup:
        return (step + 1) / warmup
    return (1 + math.cos(math.pi * min(1.0, (step - warmup) / (total_steps - warmup)))) / 2
