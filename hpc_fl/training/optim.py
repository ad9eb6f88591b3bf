"""Optimisers and learning-rate schedules of a party, by torch's own names."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cached_property, lru_cache
from itertools import pairwise, zip_longest
from statistics import fmean
from typing import Any, Final, Protocol, TypeAlias

import torch
from torch import Tensor, nn
from torch.optim.sgd import sgd

from hpc_fl.core.multidevice import concatenate
from hpc_fl.errors import ModelError
from hpc_fl.training.fusion import fuse, guard_fused_steps, has_fused_group, unset_false_fused
from hpc_fl.training.lr_schedule import Scheduled, ScheduleTable

_Parameters: TypeAlias = Sequence[Tensor] | Sequence[dict[str, Any]]


@dataclass(eq=False)
class Sgd:
    """A bitwise identical replacement for ``torch.optim.SGD`` that starts faster.

    The first step of torch's class imports the compiler, which takes 2.7 s of CPU time on every rank. This
    class calls torch's functional SGD directly. It raises ValueError for settings that torch rejects.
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
        """Update every parameter that has a gradient."""
        parameters = [param for param in self.parameters if param.grad is not None]
        gradients = [param.grad for param in parameters if param.grad is not None]
        if parameters and not (self.momentum or self.weight_decay or self.maximize):
            torch._foreach_add_(parameters, gradients, alpha=-self.lr)  # all of them in one call
            return
        velocities: list[Tensor | None] = [self.state[param].get("momentum_buffer") for param in parameters]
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
"""The options that :class:`Sgd` supports. Any other, such as ``fused``, selects torch's class."""


@contextmanager
def preserve_values(views: Sequence[Tensor]) -> Iterator[None]:
    """Restore the values of ``views`` when the block ends.

    An optimiser can then step a whole buffer without momentum or weight decay changing those parts.
    """
    before = [view.clone() for view in views]
    yield
    for view, values in zip(views, before, strict=True):
        view.copy_(values)


class Stepper(Protocol):
    """The optimiser interface that :class:`Sgd` and :mod:`torch.optim` share: ``step`` and ``state``."""

    state: Any

    def step(self, closure: Any = None) -> Any: ...


class Combined(torch.optim.Optimizer):
    """Combines torch optimisers over disjoint parameters into one, whose step is a step of each.

    Example:
        ```python
        optimizer = Combined(torch.optim.Muon(hidden), torch.optim.AdamW(others))
        ```
    """

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        super().__init__([group for optimizer in optimizers for group in optimizer.param_groups], {})
        self._optimizers = optimizers

    def step(self, closure: Any = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        groups = iter(self.param_groups)  # load_state_dict() replaces the groups and the state
        for optimizer in self._optimizers:
            optimizer.param_groups = [next(groups) for _ in optimizer.param_groups]
            optimizer.state = self.state
            optimizer.step()
        return loss


class _MultiDeviceLbfgs(torch.optim.LBFGS):
    """L-BFGS whose flat gradient and history are split like the parameters. Torch's needs a single device."""

    def _gather_flat_grad(self) -> Tensor:
        params = self.param_groups[0]["params"]
        grads = [torch.zeros_like(param) if param.grad is None else param.grad for param in params]
        return concatenate([grad.to_dense().view(-1) for grad in grads])


@dataclass(frozen=True)
class OptimizerSpec:
    """The settings of a local optimiser and of its learning-rate schedule.

    Attributes:
        name: A class of :mod:`torch.optim`.
        options: The arguments of that class.
        schedule: A class of ``torch.optim.lr_scheduler``, "warmup_cosine", or None.
        schedule_options: The arguments of the schedule.
        steps: The number of times that the schedule advances per round.
        rest: The optimiser of all but the hidden matrices. Its rate is scaled by this schedule, and its own
            schedule is ignored.
        groups: By a pattern of parameter names, the options that differ. The schedule scales their rates too.

    Raises:
        ModelError: If torch rejects the name or an option.
    """

    name: str = "SGD"
    options: Mapping[str, Any] = field(default_factory=lambda: {"lr": 0.1})
    schedule: str | None = None
    schedule_options: Mapping[str, Any] = field(default_factory=dict)
    steps: int = 1
    rest: OptimizerSpec | None = None
    groups: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    _rebased: dict[float, OptimizerSpec] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        try:
            if self._base_rate < 0:
                raise ValueError(f"lr: got {self._base_rate}, expected 0 or more")
            dummy = nn.Parameter(torch.zeros(1, 1, dtype=torch.float32))
            self.stepper([dummy], self.learning_rate(0), hidden=[True])
        except (TypeError, ValueError, AttributeError) as error:
            raise ModelError(f"torch.optim.{self.name}({dict(self.options)}): {error}") from error

    @property
    def elementwise(self) -> bool:
        """Whether it may run on a flat buffer instead of the parameters one by one."""
        return self.name in ELEMENTWISE and not self.groups

    @property
    def searches(self) -> bool:
        """Whether a step evaluates the loss at several points, and so needs a closure (L-BFGS)."""
        return self.name == "LBFGS"

    @cached_property
    def cycles_momentum(self) -> bool:
        """Whether the schedule also sets the momentum, even if ``options`` have none, as OneCycleLR does."""
        return self.schedule is not None and self._table.cycles_momentum

    @cached_property
    def plain_sgd(self) -> bool:
        """Whether a step is ``p -= lr * g`` and nothing else: no state, so the step can be one operation."""
        return (
            self.name == "SGD"
            and not self.groups
            and not self.cycles_momentum
            and not any(
                self.options.get(option)
                for option in ("momentum", "dampening", "weight_decay", "nesterov", "maximize")
            )
        )

    def stepper(
        self, parameters: Sequence[Tensor], lr: float, hidden: Sequence[bool] = (), names: Iterable[str] = ()
    ) -> Stepper:
        """Create the optimiser like :meth:`make_fused`, or the faster-starting :class:`Sgd` where possible.

        With ``rest``, ``hidden`` marks the parameters of this optimiser, and ``rest`` gets the others.
        With ``groups``, each parameter gets the options of all patterns that match its entry of ``names``.
        """
        lr = max(lr, 0.0)  # Only a schedule may make a rate negative, in set_rate.
        if self.groups:
            return self.make_fused(self._grouped(parameters, names, lr), lr)
        if self.rest is not None:
            parts: dict[bool, list[Tensor]] = {True: [], False: []}  # a rank may have only one of them
            for parameter, is_hidden in zip(parameters, hidden, strict=True):
                parts[is_hidden].append(parameter)
            hidden_lr, rest_lr = self._group_rates(lr)
            return Combined(
                self.make_fused([{"params": parts[True]}], hidden_lr),
                self.rest.make_fused([{"params": parts[False]}], rest_lr),
            )
        if self.name == "SGD" and self.options.keys() <= _OWN_SGD:
            return Sgd(parameters, **{**self.options, "lr": lr})
        return self.make_fused(parameters, lr)

    def options_of(self, name: str) -> dict[str, Any]:
        """Return the options of the groups that a parameter is in. Raises ModelError if they conflict."""
        options: dict[str, Any] = {}
        matching = (pattern for pattern in self.groups if fnmatchcase(name, pattern))
        for pattern in matching:
            for key, value in self.groups[pattern].items():
                if options.setdefault(key, value) != value:
                    raise ModelError(
                        f"training.optimizer_groups: {name} gets both {key}={options[key]} and "
                        f"{key}={value}. Make the patterns more specific."
                    )
        return options

    def has_own_rate(self, name: str) -> bool:
        """Return whether a group gives a parameter another learning rate than the optimiser's."""
        return bool(self.options_of(name).get("lr", self._base_rate) != self._base_rate)

    def _grouped(self, parameters: Sequence[Tensor], names: Iterable[str], lr: float) -> list[dict[str, Any]]:
        """Return torch's parameter groups, one for each distinct set of options.

        A group's ``rate_factor`` is its rate relative to the optimiser's, before any schedule.
        """
        groups: dict[str, dict[str, Any]] = {}
        for parameter, name in zip_longest(parameters, names):
            options = {} if name is None else self.options_of(name)
            factor = options.get("lr", self._base_rate) / self._base_rate
            group = options | {"params": [], "lr": self._rate_of_group(lr, factor), "rate_factor": factor}
            groups.setdefault(repr(options), group)["params"].append(parameter)
        return list(groups.values())

    def of_groups(self) -> list[OptimizerSpec]:
        """Return the optimiser of the parameters in no group, and that of each group."""
        variants = ({**self.options, **options} for options in ({}, *self.groups.values()))
        return [replace(self, options=options, groups={}) for options in variants]

    def make(
        self, parameters: _Parameters, lr: float | None = None, saved: object = None
    ) -> torch.optim.Optimizer:
        """Create torch's own optimiser for the user's code, with its rate replaced by ``lr`` if given.

        It gets hooks only if it is fused, or if ``saved`` holds the ``state_dict`` of a fused optimiser:
        loading that fuses this one too.
        """
        options = dict(self.options)
        unset_false_fused(options)
        optimizer = self._construct(parameters, options, lr)
        if has_fused_group([optimizer.param_groups, saved]):
            guard_fused_steps(optimizer)
        return optimizer

    def make_fused(self, parameters: _Parameters, lr: float) -> torch.optim.Optimizer:
        """Create the optimiser of the built-in loop, at the rate ``lr``.

        Adam and AdamW are fused where torch supports that, unless the options set ``fused`` or ``foreach``.
        """
        optimizer = self._construct(parameters, self.options, lr)
        fuse(optimizer)
        if has_fused_group(optimizer.param_groups):
            guard_fused_steps(optimizer)
        return optimizer

    def _construct(
        self, parameters: _Parameters, options: Mapping[str, Any], lr: float | None
    ) -> torch.optim.Optimizer:
        if lr is not None:
            options = {**options, "lr": max(lr, 0.0)}
        optimizer_class = _MultiDeviceLbfgs if self.searches else getattr(torch.optim, self.name)
        optimizer = optimizer_class(parameters, **options)
        assert isinstance(optimizer, torch.optim.Optimizer)
        return optimizer

    def learning_rate(self, round_: int, step: int | None = None) -> float:
        """Return the learning rate of a local step of a round, both from 0, or the round's mean for None."""
        if self.schedule is None:
            return self._base_rate
        if step is None:
            return fmean(self.learning_rate(round_, local_step) for local_step in range(self.steps))
        return self._at(round_, step).lr

    def _at(self, round_: int, step: int) -> Scheduled:
        """Return the schedule's values at a local step. Steps past the round's last keep its values."""
        return self._table[round_ * self.steps + min(step, self.steps - 1)]

    def scheduled(self, lr: float, round_: int) -> float:
        """Return the rate of a round under this schedule if the optimiser's own rate were ``lr``."""
        if self.schedule is None:
            return lr
        if lr not in self._rebased:
            self._rebased[lr] = replace(self, options={**self.options, "lr": lr})
        return self._rebased[lr].learning_rate(round_)

    def set_rate(self, stepper: Stepper, round_: int, step: int) -> None:
        """Give this round's ``stepper`` the scheduled learning rate and momentum of a local step."""
        self.set_momentum(stepper, round_, step)
        if self.schedule is not None:
            groups = _groups_of(stepper)
            lr = self.learning_rate(round_, step)
            if self.groups:
                rates = tuple(self._rate_of_group(lr, group["rate_factor"]) for group in groups)
            else:
                rates = self._group_rates(lr)
            for group, rate in zip(groups, rates, strict=True):
                group["lr"] = rate

    def set_momentum(self, stepper: Stepper, round_: int, step: int = 0) -> None:
        """Give all groups the momentum, or Adam's beta1, of a local step, if the schedule cycles it."""
        if not self.cycles_momentum:
            return
        momentum = self._at(round_, step).momentum
        for group in _groups_of(stepper):
            if "betas" in group:
                group["betas"] = (momentum, *group["betas"][1:])
            elif "momentum" in group:
                group["momentum"] = momentum

    def _group_rates(self, lr: float) -> tuple[float, ...]:
        """Return ``lr``, followed by the corresponding rate of ``rest`` if there is one."""
        if self.rest is None:
            return (lr,)
        if self._floor:
            return lr, self._rate_of_group(lr, self.rest._base_rate / self._base_rate)
        return lr, self.rest._base_rate * (lr / self._base_rate)

    def _rate_of_group(self, lr: float, factor: float) -> float:
        """Return the rate at the scheduled ``lr`` of a group that began at ``factor`` times the base rate."""
        if not self._floor or factor == 1:
            return lr * factor
        # Torch anneals each group from its own rate to the same floor.
        remaining = (lr - self._floor) / (self._base_rate - self._floor)
        return self._floor + remaining * (factor * self._base_rate - self._floor)

    @cached_property
    def _floor(self) -> float:
        """The ``eta_min`` of a cosine schedule that changes the base rate, or else 0."""
        floor = float(self.schedule_options.get("eta_min", 0.0))
        return 0.0 if floor == self._base_rate else floor

    def reach(self, steps: int, round_: int = 0) -> float:
        """Return the effective number of steps, as FedNova and SCAFFOLD need it.

        This is the number of plain SGD steps at the round's mean rate that cover the same distance along a
        constant gradient. With momentum m and a constant rate it is the sum of (1 - m^j) / (1 - m) over j =
        1..steps. For optimisers other than SGD, each step counts as one.
        """
        options = self.options if self.name == "SGD" else {}
        if self.name == "SGD" and self.cycles_momentum:
            momenta = tuple(self._at(round_, step).momentum or 0.0 for step in range(self.steps))
        else:
            momenta = (options.get("momentum", 0.0),)

        # A power of two lets parties with similar step counts share one cached table.
        distances = _distances(
            1 << steps.bit_length(), momenta, options.get("dampening", 0.0), bool(options.get("nesterov"))
        )
        if self.steps == 1 or not self.learning_rate(round_):
            return distances[steps]

        # The rate changes within the round, so weight each step's length by its own rate.
        lengths = (after - before for before, after in pairwise(distances[: steps + 1]))
        moved = sum(self.learning_rate(round_, step) * length for step, length in enumerate(lengths))
        return moved / self.learning_rate(round_)

    @property
    def longest(self) -> float:
        """The number of steps that the schedule covers: infinity, unless it has an end as OneCycleLR does."""
        return math.inf if self.schedule is None else self._table.steps

    @cached_property
    def _base_rate(self) -> float:
        default = inspect.signature(getattr(torch.optim, self.name)).parameters["lr"].default
        return float(self.options.get("lr", default))

    @cached_property
    def _table(self) -> ScheduleTable:
        dummy = self.make([nn.Parameter(torch.zeros(1, 1, dtype=torch.float32))])
        return ScheduleTable(dummy, str(self.schedule), self.schedule_options)


@lru_cache(maxsize=32)
def _distances(steps: int, momenta: tuple[float, ...], dampening: float, nesterov: bool) -> tuple[float, ...]:
    """Return how far SGD at rate 1 has moved along a gradient of 1 after 0 to ``steps`` steps.

    ``momenta`` holds the momentum of each step, and the last one holds for all further steps.
    """
    distances = [0.0]
    velocity = None
    for step in range(steps):
        length = 1.0
        momentum = momenta[min(step, len(momenta) - 1)]
        if momentum:  # Torch does not dampen the first gradient.
            velocity = 1.0 if velocity is None else velocity * momentum + 1 - dampening
            length = 1 + momentum * velocity if nesterov else velocity
        distances.append(distances[-1] + length)
    return tuple(distances)


def _groups_of(stepper: Stepper) -> list[dict[str, Any]]:
    """Return torch's parameter groups, or the attributes of :class:`Sgd` as its one group."""
    return getattr(stepper, "param_groups", [vars(stepper)])
