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
    """Linear layers with ReLU between, on the flattened sample."""

    name: Literal["mlp"] = "mlp"
    hidden: tuple[Extent, ...] = (64,)
    """Width of each hidden layer."""


class Cnn(Named):
    """Convolutions with ReLU, one 2x2 max-pool, two linear layers. Samples are (channels, height, width)."""

    name: Literal["cnn"] = "cnn"
    channels: tuple[Extent, ...] = (16, 32)
    """Output channels of each convolution."""
    kernel: Extent = 3
    """Kernel size."""
    padding: Margin = 0
    """Padding of the convolutions."""
    hidden: Extent = 128
    """Width of the hidden layer."""
    dropout: Fraction | tuple[Fraction, Fraction] = 0.0
    """Dropout before the hidden layer and before the output: one rate for both, or two."""


class LeNet(Named):
    """Pools after each convolution.

    The defaults give NIID-Bench's CNN; FedAvg's has ``channels: [32, 64], padding: 2, hidden: [512]``.
    """

    name: Literal["lenet"] = "lenet"
    channels: tuple[Extent, ...] = (6, 16)
    """Output channels of each convolution."""
    kernel: Extent = 5
    """Kernel size."""
    padding: Margin = 0
    """Zero padding."""
    hidden: tuple[Extent, ...] = (120, 84)
    """Widths of the hidden linear layers."""


class ResNet18(Named):
    """ResNet-18 with the stem for small images. Samples are (channels, height, width)."""

    name: Literal["resnet18"] = "resnet18"
    norm: Literal["batch", "group"] = "batch"
    """The normalisation layers.

    ``batch`` excludes ``executor: vmap``, and ``group`` keeps no statistics of the data.
    """
    width: Extent = 64
    """Channels of the first stage."""


class Transformer(Named):
    """A causal decoder. Samples are token sequences (length,); the context is that length."""

    name: Literal["transformer"] = "transformer"
    width: Extent = 128
    """Width of the hidden state; a multiple of ``heads``."""
    depth: Depth = 2
    """Number of blocks."""
    heads: Extent = 4
    """Number of attention heads."""
    tied: bool = True
    """Weight tying: the output layer is the transposed embedding."""


class Lstm(Named):
    """Predicts the next token after each position, or after the last if a sample has one label."""

    name: Literal["lstm"] = "lstm"
    embedding: Extent = 8
    """The embedding dimension."""
    width: Extent = 256
    """The hidden size of each layer."""
    depth: Depth = 2
    """The number of LSTM layers."""


class TowersSection(Named):
    """For ``partition: vertical``: a tower over each party's features. The towers' outputs are summed."""

    name: Literal["towers"] = "towers"
    hidden: tuple[Extent, ...] = (32,)
    """Widths of the hidden layers of each party."""
    width: Extent = 16
    """Size of the activation that a party sends for each sample."""
    top: tuple[Extent, ...] = ()
    """Widths of the label owner's hidden layers, which follow the sum."""


class CustomModel(Custom):
    """A function that returns any ``torch.nn.Module``."""


if TYPE_CHECKING:
    Model = Named
else:
    Model = one_of(
        "cnn",
        Named.plain("logistic", "One linear layer on the flattened sample."),
        Mlp,
        Cnn,
        LeNet,
        ResNet18,
        Transformer,
        Lstm,
        TowersSection,
        CustomModel,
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

    Every further key is an argument of that class, and is checked against the installed PyTorch:
    ``training.optimizer.momentum=0.9``. Momentum is reset in every round, unless the run keeps the
    optimiser's state (``training.keep_optimizer``).

    The built-in loop fuses Adam and AdamW, which is faster and needs no temporaries. If you set ``fused`` or
    ``foreach``, your choice holds. ``fused=false`` selects torch's default step, which a group also takes if
    torch cannot fuse its parameters, such as complex ones. In a local training function,
    ``context.optimizer`` is fused only if you set ``fused=true``.
    """

    module = "torch.optim"
    name: str = "SGD"
    """A class of ``torch.optim``. ``LBFGS`` is supported, and ``SparseAdam`` is not."""
    lr: Positive = 0.1
    """Learning rate.

    The default is SGD's. Every other optimiser has torch's own, such as 0.001 for Adam. ``strategy: fedsgd``
    uses ``strategy.lr`` instead.
    """

    @model_validator(mode="after")
    def _with_torchs_rate(self) -> Self:
        if self.name != "SGD" and "lr" not in self.model_fields_set:
            # The rate still counts as unset, so that a resumed run keeps its stored one.
            vars(self)["lr"] = default_rate(self.name)
        return self


class OptimizerRest(Optimizer):
    """The optimiser of the parameters that Muon does not update.

    ``training.optimizer: Muon`` (PyTorch 2.9 or later) updates a model's hidden matrices, and this optimiser
    updates all other parameters. Hidden matrices are the two-dimensional parameters with ``weight`` in their
    name, except embeddings, weights tied to an embedding, and the output layer. The run prints their number.
    ``training.schedule`` treats the two optimisers as parameter groups.

    Muon's step size depends on a matrix's shape, and assumes that rows are outputs. Hugging Face's ``Conv1D``
    (GPT-2) stores the transpose. For such models give Muon ``adjust_lr_fn: match_rms_adamw``, which treats
    both layouts alike, and use AdamW's learning rates.
    """

    name: str = "AdamW"
    """A class of ``torch.optim``, whose other arguments are further keys."""
    lr: Positive = 0.001
    """Learning rate. The default is torch's own for the class."""


class ScheduleSection(_OfTorch):
    """``torch.optim.lr_scheduler.<name>`` or ``warmup_cosine``.

    Every further key is an argument of that class, as in ``{name: CosineAnnealingLR, T_max: 30}``. A schedule
    that ends before the run does is rejected. ``lr_lambda`` and ``scale_fn`` take a ``module:function``.
    ``make_config`` also takes the function itself. The run folder then stores only ``python``, so pass the
    same function when you resume.

    ``{name: warmup_cosine, warmup: 100, per: step}`` is a linear warm-up to ``training.optimizer.lr`` over
    ``warmup`` steps, followed by cosine decay to ``floor`` times that rate, by default 0, at the end of the
    run. Set ``total_steps`` if you plan to resume with more rounds.

    ``OneCycleLR`` and ``CyclicLR`` also set the momentum or Adam's first beta, as in torch, even if the
    optimiser has ``momentum: 0``. With ``hogwild``, or a strategy that excludes local momentum, they set only
    the rate, and the run warns.

    Parameter groups keep the ratio of their rates, except that all anneal to the same ``eta_min``, as in
    torch. Torch's ``OneCycleLR`` and ``CyclicLR`` ignore a group's own rate, so a run with both is refused.
    To keep the ratio, list ``scaled_group_rates`` in ``accept``.
    """

    module = "torch.optim.lr_scheduler"
    name: str
    """``warmup_cosine``, or a class of ``torch.optim.lr_scheduler`` that needs no metric or schedule."""
    per: Literal["round", "step"] = "round"
    """Whether the schedule advances once per round or once per local step.

    ``step`` needs ``training.steps``, and the schedule's arguments then count the steps of the whole run. A
    party that takes fewer steps in a round skips that round's last rates.
    """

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

    @model_serializer(mode="wrap")
    def _without_callables(self, serialize: Callable[[Self], Any]) -> Any:
        """Write ``python`` in place of each function object, which YAML cannot hold."""
        names = {key: FROM_PYTHON for key, value in self.functions.items() if callable(value)}
        return serialize(self.model_copy(update=names))


class Prune(Named):
    """Gradual pruning."""

    keep: Share
    """Final density: the fraction of weights, or of units, that remains."""
    rounds: Count
    """Number of rounds in which the final density is reached."""


if TYPE_CHECKING:
    Pruned = Prune
else:
    Pruned = one_of(
        "magnitude",
        Prune.plain("magnitude", "Gradual global magnitude pruning."),
        Prune.plain(
            "structured",
            "Structured pruning of whole units or convolution channels, by the same fraction in each layer "
            "but the last.",
        ),
        Prune.plain(
            "lottery",
            "Lottery ticket: as ``magnitude``, then the remaining weights are reset to their initial values.",
        ),
    )


class CocoaSection(Named):
    """CoCoA+ for ridge regression: the parties' exact dual solutions are summed, and the record has the
    ``duality_gap``.
    """

    name: Literal["cocoa"] = "cocoa"
    l2: Positive
    """Strength of the penalty l2/2 |w|² that is added to the mean squared error."""


if TYPE_CHECKING:
    Solver = Named
else:
    Solver = one_of("svrg", Named.plain("svrg", "Stochastic variance-reduced gradient (SVRG)."), CocoaSection)


class Training(Section):
    """A party's local training in one round."""

    epochs: Steps = 5
    """Local epochs per round. It has no effect if ``steps`` is set."""
    steps: Steps | None = None
    """Local steps per round, instead of ``epochs``. New epochs start as needed."""
    steps_by: Literal["speed"] | None = None
    """With ``speed``, the fastest party takes ``training.steps``, and the others as many steps as they can in
    the same time. ``strategy: fednova`` removes the bias of unequal step counts.
    """
    speeds: tuple[Positive, ...] | None = None
    """For ``steps_by``: the relative speed of each party.

    Null means the speed of its rank, measured once and stored with the run.
    """
    stragglers: Fraction = 0.0
    """Simulated stragglers: in each round, this random fraction of the parties takes only a random part of
    its steps.
    """
    batch_size: Count | None = 32
    """Batch size. The last batch of an epoch may be smaller. Null means full-batch training."""
    drop_last: bool = False
    """Drop an epoch's last batch if it is incomplete, unless it is the party's only batch."""
    optimizer: Annotated[Optimizer, BeforeValidator(expand)] = Optimizer()
    """Local optimiser."""
    optimizer_rest: Annotated[OptimizerRest, BeforeValidator(expand)] | None = None
    """With ``training.optimizer: Muon``: the optimiser of the parameters that Muon does not update.

    Null means ``AdamW``.
    """
    optimizer_groups: dict[str, dict[str, AnyValue]] = Field(default_factory=dict)
    """Optimiser options by a pattern of parameter names, such as ``{'*bias': {weight_decay: 0}}``.

    A schedule scales each group's ``lr``.
    """
    keep_optimizer: bool = False
    """Keep each party's optimiser state (momentum, Adam's moments) across rounds and in checkpoints, instead
    of resetting it. ``diloco`` and ``noloco`` keep it whatever this key says. The run prints the memory that
    this takes. Excludes ``executor: vmap``, unless the optimiser is plain SGD.
    """
    schedule: Annotated[ScheduleSection, BeforeValidator(expand)] | None = None
    """Learning-rate schedule, per round or per local step."""
    clip_norm: Positive | None = None
    """Gradient clipping: the largest L2 norm of a step's gradient."""
    loss: Literal["auto", "cross_entropy", "hinge", "mse", "bce", "python"] | FunctionName = "auto"
    """``auto`` is cross-entropy for classes and tokens, also under MixUp, binary cross-entropy (``bce``) for
    several labels a sample, and mean squared error for regression. The header names the choice. Float targets
    that are all 0 or 1 need a named loss. ``cross_entropy`` also takes any soft labels, and ``hinge`` gives a
    support vector machine. You may also name your own function or criterion, which returns the batch's loss
    or each sample's. ``python`` is set when you pass it to ``train``.
    """
    ignore_label: int | None = None
    """A label that counts in neither the loss nor the scores, such as 255 for the void pixels of a mask.

    The label -100 is always ignored. Your own functions and a model's own loss get both labels unchanged.
    """
    executor: Literal["auto", "loop", "vmap", "hogwild"] = "auto"
    """How a rank trains its parties.

    ``loop`` trains one party at a time, ``vmap`` many at once, and ``hogwild`` one with lock-free threads.
    ``auto`` measures ``loop`` and ``vmap`` once.
    """
    dtype: Literal["float32", "bfloat16", "float16"] | None = None
    """Convert the model to this dtype, as ``module.bfloat16()`` does.

    Null keeps its dtypes. Updates are sent in float32. Types other than float32 exclude
    ``executor: vmap``.
    """
    buffers: dict[str, Rule] = Field(default_factory=dict)
    """Rules for the model's buffers by name pattern, such as ``{"*running*": local}``.

    The first match wins. By default, buffers that training changes are ``mean``, or ``local`` if they are
    integers, and all others are ``constant``.
    """
    reset_attributes: tuple[str, ...] = ()
    """Name patterns of the model's Python attributes that start again in each round, such as
    ``["*.last_activation"]``. Each party keeps all others.
    """
    personal: tuple[str, ...] = ()
    """Personalisation (FedPer, FedBN): name patterns of parameters that each party trains but never sends,
    such as ``["head.*"]``.
    """
    prune: Pruned | None = None
    """Pruning: set unimportant weights to zero. Null means no pruning."""
    solver: Solver | None = None
    """A local solver for a model of one linear layer (SVRG, CoCoA)."""
    accumulate: Steps = 1
    """Gradient accumulation: the number of batches whose gradients make one step.

    Steps and epochs count these larger steps. With ``parallel.stages``, it needs the split without a trace.
    """
    autocast: Literal["bfloat16"] | None = None
    """Mixed precision (``torch.autocast``) in training and evaluation.

    Parameters and updates keep their dtypes. Excludes ``executor: vmap``.
    """
    dp: DpSgdSection | None = None
    """DP-SGD, for sample-level differential privacy."""
    balance_classes: bool = False
    """Class weighting for imbalanced data: weight the loss by inverse class frequency over all parties.

    Evaluation uses the unweighted loss.
    """
    local: Literal["python"] | FunctionName | None = None
    """Your function that trains a party in place of the built-in loop.

    ``python`` is set when you pass it to ``train``.
    """
    server: Literal["python"] | FunctionName | None = None
    """Your function that gets the messages of ``training.local`` after each round, and answers them.

    ``python`` is set when you pass it to ``train``.
    """
    batches: Literal["loader", "converted"] | None = None
    """The form of the batches that your training and evaluation functions get: ``loader`` is a DataLoader's,
    and ``converted`` the built-in loop's. Null means ``converted`` with floats in the model's dtype, and is
    an error if the forms differ in the targets' shape. On a resume, null takes the stored choice.
    """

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
