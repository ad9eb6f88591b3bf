"""The model, and a party's local work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Self

from pydantic import BeforeValidator, ConfigDict, Field, model_validator

from hpc_fl.config.numbers import Free
from hpc_fl.config.privacy import PrivateSteps
from hpc_fl.config.section import Custom, FunctionName, Named, Rule, Section, expand, one_of
from hpc_fl.config.torch_names import check_options
from hpc_fl.limits import Count, Fraction, Positive, Share


class Mlp(Named):
    """Linear layers of the given widths with ReLU between."""

    name: Literal["mlp"] = "mlp"
    hidden: tuple[Count, ...] = (64,)


class Cnn(Named):
    """Convolutions with ReLU, one 2x2 max-pool, two linear layers."""

    name: Literal["cnn"] = "cnn"
    channels: tuple[Count, ...] = (16, 32)
    kernel: Count = 3
    padding: Annotated[int, Field(ge=0)] = 0
    hidden: Count = 128
    dropout: Fraction = 0.0


class ResNet18(Named):
    """ResNet-18 with the stem for small images."""

    name: Literal["resnet18"] = "resnet18"
    norm: Literal["batch", "group"] = "batch"
    width: Count = 64


class Transformer(Named):
    """A causal decoder over tokens."""

    name: Literal["transformer"] = "transformer"
    width: Count = 128
    depth: Count = 2
    heads: Count = 4
    tied: bool = True


class TowersSection(Named):
    """Layers of the given widths over each party's own features, whose outputs are added up, and those of
    ``top`` behind the sum: for ``partition: vertical``.
    """

    name: Literal["towers"] = "towers"
    hidden: tuple[Count, ...] = (32,)
    width: Count = 16
    top: tuple[Count, ...] = ()


if TYPE_CHECKING:
    Model = Named
else:
    Model = one_of(
        "cnn",
        Named.plain("logistic", "One linear layer."),
        Mlp,
        Cnn,
        ResNet18,
        Transformer,
        TowersSection,
        Custom,
    )


class _OfTorch(Named):
    """A class of ``module`` of the installed torch; every further key is one of its arguments."""

    model_config = ConfigDict(frozen=True, extra="allow", allow_inf_nan=False)
    module: ClassVar[str]
    __pydantic_extra__: dict[str, Free]

    name: str

    @model_validator(mode="after")
    def _known_to_torch(self) -> Self:
        check_options(self.module, self.name, self.options())
        return self


class Optimizer(_OfTorch):
    """``torch.optim.<name>``."""

    module = "torch.optim"
    name: str = "SGD"
    lr: Positive = 0.1


class OptimizerRest(Optimizer):
    """The same for what Muon does not move."""

    name: str = "AdamW"
    lr: Positive = 0.001


class ScheduleSection(_OfTorch):
    """``torch.optim.lr_scheduler.<name>``, or ``warmup_cosine``: a learning rate ``per`` round or step."""

    module = "torch.optim.lr_scheduler"
    per: Literal["round", "step"] = "round"

    def options(self) -> dict[str, Any]:
        return {key: value for key, value in super().options().items() if key != "per"}


class Prune(Named):
    """Weights of the smallest magnitude are set to zero, until after so many ``rounds`` a share ``keep`` is
    left.
    """

    keep: Share
    rounds: Count


if TYPE_CHECKING:
    Pruned = Prune
else:
    Pruned = one_of(
        "magnitude",
        Prune.plain("magnitude", "The smallest weights of the whole model."),
        Prune.plain("structured", "Whole units of a layer, or channels of a convolution."),
        Prune.plain("lottery", "As magnitude; those left then begin anew from the first values."),
    )


class CocoaSection(Named):
    """Ridge regression by its dual: exact local solutions are added up, and the record has a bound."""

    name: Literal["cocoa"] = "cocoa"
    l2: Positive


if TYPE_CHECKING:
    Solver = Named
else:
    Solver = one_of(
        "svrg", Named.plain("svrg", "Gradients whose noise fades near a party's optimum."), CocoaSection
    )


class Training(Section):
    """A party's local work in one round: ``epochs`` over its data, or ``steps`` batches if that is given.

    ``steps_by`` speed: the fastest party takes ``steps``, the others as many as they can meanwhile, by their
    ``speeds`` (null: measured once). ``stragglers``: this share of the parties, drawn anew each round, takes
    only a part of its steps. ``batch_size`` null: all of a party's data at once. ``drop_last``: leave
    out an epoch's last batch where it is smaller. ``optimizer_rest``: with Muon, which moves hidden matrices
    only, the one for all else; null is AdamW. ``keep_optimizer``: a party's optimiser goes on with what
    it remembers of its last round. ``personal``: patterns of names of parameters of which each party keeps
    its own. ``executor``: loop (one party after another), vmap (the parties of a rank at once), auto (the
    faster of the two, measured once), hogwild (one after another, by threads without locks). ``dtype``: null
    leaves the model's tensors as they were made. ``accumulate``: a step takes the gradients of so many
    batches. ``autocast``: what torch calculates in where that is safe. ``dp``: steps that say little of any
    one sample. ``balance_classes``: each class counts alike, however few samples it has.
    """

    epochs: Count = 5
    steps: Count | None = None
    steps_by: Literal["speed"] | None = None
    speeds: tuple[Positive, ...] | None = None
    stragglers: Fraction = 0.0
    batch_size: Count | None = 32
    drop_last: bool = False
    optimizer: Annotated[Optimizer, BeforeValidator(expand)] = Optimizer()
    optimizer_rest: Annotated[OptimizerRest, BeforeValidator(expand)] | None = None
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
    accumulate: Count = 1
    autocast: Literal["bfloat16"] | None = None
    dp: PrivateSteps | None = None
    balance_classes: bool = False

    @property
    def rest(self) -> Optimizer | None:
        """The optimiser of all but hidden matrices, where ``optimizer`` moves only these."""
        return (self.optimizer_rest or OptimizerRest()) if self.optimizer.name == "Muon" else None

    @property
    def step_size(self) -> int | None:
        """Samples of a step; None: all that a party has."""
        return None if self.batch_size is None else self.batch_size * self.accumulate

    @property
    def rates(self) -> int:
        """Learning rates of a round."""
        per_step = self.schedule is not None and self.schedule.per == "step"
        return self.steps or 1 if per_step else 1
