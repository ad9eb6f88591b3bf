"""The ``model`` and ``training`` sections."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Literal, Self

from pydantic import BeforeValidator, ConfigDict, Field, model_serializer, model_validator

from hpc_fl.config.functions import FUNCTION_NAME
from hpc_fl.config.privacy import DpSgdSection
from hpc_fl.config.section import Custom, FunctionName, Named, Rule, Section, expand, one_of
from hpc_fl.config.torch_names import CYCLIC_SCHEDULES, FUNCTION_ARGUMENTS, check_options, default_rate
from hpc_fl.config.yaml_loader import AnyValue
from hpc_fl.core.limits import Count, Depth, Extent, Fraction, Margin, Positive, Share, Steps

FROM_PYTHON: Final = "python"
"""Stands in a stored configuration for a function that was passed from Python, as to ``training.local``."""


class Mlp(Named):
    """Linear layers of the given widths with ReLU between."""

    name: Literal["mlp"] = "mlp"
    hidden: tuple[Extent, ...] = (64,)


class Cnn(Named):
    """Convolutions with ReLU, one 2x2 max-pool, two linear layers."""

    name: Literal["cnn"] = "cnn"
    channels: tuple[Extent, ...] = (16, 32)
    kernel: Extent = 3
    padding: Margin = 0
    hidden: Extent = 128
    dropout: Fraction | tuple[Fraction, Fraction] = 0.0


class LeNet(Named):
    """Convolutions that are each followed by a 2x2 max-pool, and then linear layers."""

    name: Literal["lenet"] = "lenet"
    channels: tuple[Extent, ...] = (6, 16)
    kernel: Extent = 5
    padding: Margin = 0
    hidden: tuple[Extent, ...] = (120, 84)


class ResNet18(Named):
    """ResNet-18 with the stem for small images."""

    name: Literal["resnet18"] = "resnet18"
    norm: Literal["batch", "group"] = "batch"
    width: Extent = 64


class Transformer(Named):
    """A causal decoder over tokens."""

    name: Literal["transformer"] = "transformer"
    width: Extent = 128
    depth: Depth = 2
    heads: Extent = 4
    tied: bool = True


class Lstm(Named):
    """An embedding and stacked LSTM layers that predict the next token."""

    name: Literal["lstm"] = "lstm"
    embedding: Extent = 8
    width: Extent = 256
    depth: Depth = 2


class TowersSection(Named):
    """A model for ``partition: vertical``: one tower per party, summed, followed by the ``top`` layers."""

    name: Literal["towers"] = "towers"
    hidden: tuple[Extent, ...] = (32,)
    width: Extent = 16
    top: tuple[Extent, ...] = ()


if TYPE_CHECKING:
    Model = Named
else:
    Model = one_of(
        "cnn",
        Named.plain("logistic", "One linear layer."),
        Mlp,
        Cnn,
        LeNet,
        ResNet18,
        Transformer,
        Lstm,
        TowersSection,
        Custom,
    )


class _OfTorch(Named):
    """A class of ``module`` of the installed torch; every further key is one of its arguments."""

    model_config = ConfigDict(frozen=True, extra="allow", allow_inf_nan=False)
    module: ClassVar[str]
    __pydantic_extra__: dict[str, AnyValue]

    name: str

    @model_validator(mode="after")
    def _known_to_torch(self) -> Self:
        check_options(self.module, self.name, self.options())
        return self


class Optimizer(_OfTorch):
    """``torch.optim.<name>``.

    Attributes:
        lr: The step size (learning rate). Every optimiser but SGD has torch's own default.
    """

    module = "torch.optim"
    name: str = "SGD"
    lr: Positive = 0.1

    @model_validator(mode="after")
    def _with_torchs_rate(self) -> Self:
        if self.name != "SGD" and "lr" not in self.model_fields_set:
            # The rate still counts as unset, so that a resumed run keeps its stored one.
            vars(self)["lr"] = default_rate(self.name)
        return self


class OptimizerRest(Optimizer):
    """The optimiser of the parameters that Muon does not update."""

    name: str = "AdamW"
    lr: Positive = 0.001


class ScheduleSection(_OfTorch):
    """``torch.optim.lr_scheduler.<name>`` or ``warmup_cosine``, advanced once ``per`` round or step."""

    module = "torch.optim.lr_scheduler"
    per: Literal["round", "step"] = "round"

    def options(self) -> dict[str, Any]:
        return {key: value for key, value in super().options().items() if key != "per"}

    @property
    def functions(self) -> dict[str, Any]:
        """The arguments that are functions: each is a callable, ``module:function`` or ``python``."""
        options = self.options()
        return {key: options[key] for key in FUNCTION_ARGUMENTS if options.get(key) is not None}

    @property
    def cycles_momentum(self) -> bool:
        """Whether torch's class sets the momentum too."""
        return self.name in CYCLIC_SCHEDULES and bool(self.options().get("cycle_momentum", True))

    @model_validator(mode="after")
    def _has_usable_functions(self) -> Self:
        for key, value in self.functions.items():
            is_name = isinstance(value, str) and (value == FROM_PYTHON or FUNCTION_NAME.fullmatch(value))
            if not (is_name or callable(value)):
                raise ValueError(
                    f"{key}: got {value!r:.80}, expected one function for all parameter groups, or its name "
                    "as package.module:function"
                )
        return self

    @model_serializer(mode="wrap", when_used="json")
    def _without_callables(self, serialize: Callable[[Self], Any]) -> Any:
        """Write ``python`` in place of each function object, which JSON cannot hold."""
        names = {key: FROM_PYTHON for key, value in self.functions.items() if callable(value)}
        return serialize(self.model_copy(update=names))


class Prune(Named):
    """Gradual magnitude pruning, which leaves a fraction ``keep`` of the weights after ``rounds`` rounds."""

    keep: Share
    rounds: Count


if TYPE_CHECKING:
    Pruned = Prune
else:
    Pruned = one_of(
        "magnitude",
        Prune.plain("magnitude", "The smallest weights of the whole model."),
        Prune.plain("structured", "Whole units of a layer, or channels of a convolution."),
        Prune.plain("lottery", "As magnitude, then the remaining weights are reset to their initial values."),
    )


class CocoaSection(Named):
    """CoCoA+ for ridge regression with the penalty ``l2``. Each record reports the duality gap."""

    name: Literal["cocoa"] = "cocoa"
    l2: Positive


if TYPE_CHECKING:
    Solver = Named
else:
    Solver = one_of("svrg", Named.plain("svrg", "Stochastic variance-reduced gradient."), CocoaSection)


class Training(Section):
    """A party's local training in one round. ``docs/reference/configuration.md`` describes every key.

    Attributes:
        epochs: Local epochs per round.
        steps: Local steps per round, instead of ``epochs``.
        steps_by: With ``speed``, the fastest party takes ``steps`` and slower ones proportionally fewer.
        speeds: The parties' relative speeds. None measures them once.
        stragglers: The random fraction of parties that take only part of their steps in a round.
        batch_size: None means full-batch training.
        drop_last: Drop an epoch's last batch if it is incomplete.
        optimizer_rest: With Muon, the optimiser of all but the hidden matrices. None means AdamW.
        optimizer_groups: By a pattern of parameter names, the optimiser's options that differ for them.
        keep_optimizer: Keep each party's optimiser state across rounds.
        executor: ``loop`` trains one party at a time, ``vmap`` many at once, and ``hogwild`` one with
            lock-free threads. ``auto`` measures loop and vmap once.
        dtype: The dtype to convert the model to. None keeps its dtypes.
        personal: Name patterns of the parameters that each party keeps for itself.
        accumulate: Gradient accumulation: the number of batches per step.
        autocast: The dtype for mixed precision.
        dp: DP-SGD.
        balance_classes: Weight the loss by inverse class frequency.
        local: The user's function that trains a party in place of the built-in loop.
        batches: The form in which the user's functions get batches. None is ``converted`` with floats in
            the model's dtype, and an error if a DataLoader's targets would have another shape.
    """

    epochs: Steps = 5
    steps: Steps | None = None
    steps_by: Literal["speed"] | None = None
    speeds: tuple[Positive, ...] | None = None
    stragglers: Fraction = 0.0
    batch_size: Count | None = 32
    drop_last: bool = False
    optimizer: Annotated[Optimizer, BeforeValidator(expand)] = Optimizer()
    optimizer_rest: Annotated[OptimizerRest, BeforeValidator(expand)] | None = None
    optimizer_groups: dict[str, dict[str, AnyValue]] = Field(default_factory=dict)
    keep_optimizer: bool = False
    schedule: Annotated[ScheduleSection, BeforeValidator(expand)] | None = None
    clip_norm: Positive | None = None
    loss: Literal["auto", "cross_entropy", "hinge", "mse", "bce"] | FunctionName = "auto"
    executor: Literal["auto", "loop", "vmap", "hogwild"] = "auto"
    dtype: Literal["float32", "bfloat16", "float16"] | None = None
    buffers: dict[str, Rule] = Field(default_factory=dict)
    personal: tuple[str, ...] = ()
    prune: Pruned | None = None
    solver: Solver | None = None
    accumulate: Steps = 1
    autocast: Literal["bfloat16"] | None = None
    dp: DpSgdSection | None = None
    balance_classes: bool = False
    local: Literal["python"] | FunctionName | None = None
    batches: Literal["loader", "converted"] | None = None

    @property
    def rest(self) -> Optimizer | None:
        """The optimiser of all but the hidden matrices if ``optimizer`` is Muon, otherwise None."""
        if self.optimizer.name == "Muon":
            return self.optimizer_rest or OptimizerRest()
        return None

    @property
    def step_size(self) -> int | None:
        """The effective batch size including gradient accumulation, or None for full-batch training."""
        return None if self.batch_size is None else self.batch_size * self.accumulate

    @property
    def rates(self) -> int:
        """The number of times that the learning-rate schedule advances in one round."""
        per_step = self.schedule is not None and self.schedule.per == "step"
        return (self.steps or 1) if per_step else 1
