"""The specification of each strategy: its options with their limits, and its compatibility flags.

The strategies inherit from these classes, and the configuration and the documentation's tables read them.
This module imports neither NumPy nor torch, so that validating a configuration is fast.
"""

from dataclasses import dataclass
from typing import ClassVar, Final, Literal

from hpc_fl.core.limits import Count, Fraction, NonNegativeInt, NotNegative, Positive, Share

Weighting = Literal["samples", "equal", "tokens"] | tuple[Positive, ...] | dict[str | int, Positive]
"""A party's weight in the mean: its number of samples, 1, its number of labelled tokens, or a given number.

Numbers are listed in the order of the parties, or mapped to from the parties' names or ids.
"""


@dataclass(frozen=True)
class StrategySpec:
    """The options of a strategy, as dataclass fields, and its properties, as class variables.

    Attributes:
        name: The strategy's name in a configuration.
        made_by: Its class, as ``module:Class`` within this package.
        corrects: Whether it modifies local gradients, so that they are not those of the loss alone.
        by_share: Whether its server step needs each party's share of the total weight.
        whole_models: Whether it needs parties' whole models, each on one rank.
        no_momentum: The reason why the local optimiser must have no momentum, or "" if it may.
        paces: The supported synchronisation modes, with the default first.
        keeps_optimizer: Whether local optimiser state persists across rounds.
        keeps: The number of model-sized buffers that it stores for each party.
    """

    name: ClassVar[str]
    made_by: ClassVar[str]
    corrects: ClassVar[bool] = False
    by_share: ClassVar[bool] = False
    whole_models: ClassVar[bool] = False
    no_momentum: ClassVar[str] = ""
    paces: ClassVar[tuple[str, ...]] = ("synchronous",)
    keeps_optimizer: ClassVar[bool] = False
    keeps: ClassVar[int] = 0


@dataclass(frozen=True, kw_only=True)
class GlobalModelSpec(StrategySpec):
    """The base specification of strategies with a global model. ``weighting`` sets the parties' weights."""

    weighting: Weighting = "samples"


@dataclass(frozen=True)
class FedAvgSpec(GlobalModelSpec):
    """Federated averaging."""

    lr: Positive = 1.0

    name, made_by = "fedavg", "fedavg:FedAvg"
    paces: ClassVar[tuple[str, ...]] = ("synchronous", "ssp")


@dataclass(frozen=True)
class FedAvgMSpec(GlobalModelSpec):
    """Federated averaging with server momentum."""

    lr: Positive = 1.0
    momentum: Fraction = 0.9

    name, made_by = "fedavgm", "fedavgm:FedAvgM"


@dataclass(frozen=True)
class DiLoCoSpec(FedAvgMSpec):
    """DiLoCo: many local steps, then an outer Nesterov step. The model may be streamed in fragments."""

    lr: Positive = 0.7
    nesterov: bool = True
    fragments: Count = 1
    delay: NonNegativeInt = 0
    blend: Fraction = 0.0

    name, made_by = "diloco", "diloco:DiLoCo"
    keeps_optimizer = True


@dataclass(frozen=True)
class FedProxSpec(FedAvgSpec):
    """Federated averaging with a proximal term in the local loss."""

    mu: NotNegative = 0.01

    name, made_by = "fedprox", "fedprox:FedProx"
    corrects = True


@dataclass(frozen=True)
class ScaffoldSpec(FedAvgSpec):
    """SCAFFOLD: control variates correct client drift, at twice the bytes."""

    option: Literal[1, 2] | None = None

    name, made_by = "scaffold", "scaffold:Scaffold"
    keeps = 1
    corrects = by_share = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class FedNovaSpec(FedAvgMSpec):
    """FedNova: updates are normalised by their number of local steps."""

    momentum: Fraction = 0.0

    name, made_by = "fednova", "fednova:FedNova"
    by_share = True


@dataclass(frozen=True)
class FedDynSpec(GlobalModelSpec):
    """FedDyn: dynamic regularisation aligns the local optima with the global one."""

    alpha: Positive = 0.1

    name, made_by = "feddyn", "feddyn:FedDyn"
    keeps = 1
    corrects = by_share = True


@dataclass(frozen=True)
class AdmmSpec(GlobalModelSpec):
    """Consensus ADMM, with an optional lasso penalty."""

    rho: Positive = 0.1
    l1: NotNegative = 0.0

    name, made_by = "admm", "admm:ADMM"
    keeps = 1
    corrects = by_share = True
    paces = ("synchronous", "ssp", "asynchronous")


@dataclass(frozen=True)
class EasgdSpec(GlobalModelSpec):
    """Elastic averaging: each party keeps its own model, which is pulled towards the global model."""

    rho: Positive = 1.0

    name, made_by = "easgd", "easgd:EASGD"
    keeps = 1
    by_share = True


@dataclass(frozen=True)
class EnsembleSpec(GlobalModelSpec):
    """An ensemble of the parties' models, whose outputs are averaged or vote."""

    combine: Literal["mean", "vote"] = "mean"

    name, made_by = "ensemble", "ensemble:Ensemble"
    keeps = 1
    whole_models = True


@dataclass(frozen=True)
class DistilSpec(FedAvgSpec):
    """Federated averaging followed by distillation from the parties' models."""

    steps: Count = 100
    temperature: Positive = 1.0
    shared: str | None = None

    name, made_by = "distil", "distil:Distil"
    whole_models = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class DittoSpec(FedAvgSpec):
    """Ditto: federated averaging, plus a personalised model for each party."""

    mu: NotNegative = 0.1

    name, made_by = "ditto", "ditto:Ditto"
    keeps = 1
    corrects = whole_models = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class FedSgdSpec(GlobalModelSpec):
    """One gradient a round: synchronous SGD."""

    lr: Positive = 0.1
    momentum: Fraction = 0.0
    weight_decay: NotNegative = 0.0

    name, made_by = "fedsgd", "fedsgd:FedSGD"


Ages = Literal["constant", "hinge", "polynomial"]
"""The functions that discount an update by its staleness."""


@dataclass(frozen=True)
class FedAsyncSpec(GlobalModelSpec):
    """Asynchronous: each arrival pulls the model towards its own."""

    alpha: Share = 0.6
    staleness: Ages = "polynomial"

    name, made_by = "fedasync", "fedasync:FedAsync"
    paces = ("asynchronous",)


@dataclass(frozen=True)
class FedBuffSpec(GlobalModelSpec):
    """Asynchronous: every ``buffer`` arrivals make a version of the model."""

    buffer: Count = 8
    lr: Positive = 1.0
    staleness: Ages = "polynomial"
    compensate: NotNegative = 0.0

    name, made_by = "fedbuff", "fedbuff:FedBuff"
    paces = ("asynchronous",)


@dataclass(frozen=True)
class AdaptiveSpec(GlobalModelSpec):
    """An adaptive server optimiser. ``tau`` bounds how much a small second moment can enlarge a step."""

    lr: Positive = 0.01
    beta1: Fraction = 0.9
    tau: Positive = 1e-3


@dataclass(frozen=True)
class FedAdagradSpec(AdaptiveSpec):
    """Adaptive server optimiser: sum of squares."""

    beta1: Fraction = 0.0

    name, made_by = "fedadagrad", "fedopt:FedAdagrad"


@dataclass(frozen=True)
class FedAdamSpec(AdaptiveSpec):
    """Adaptive server optimiser: exponential mean of squares."""

    beta2: Fraction = 0.99

    name, made_by = "fedadam", "fedopt:FedAdam"


@dataclass(frozen=True)
class FedYogiSpec(AdaptiveSpec):
    """Adaptive server optimiser: additive change of squares."""

    beta2: Fraction = 0.99

    name, made_by = "fedyogi", "fedopt:FedYogi"


@dataclass(frozen=True)
class GossipSpec(StrategySpec):
    """The base specification of gossip strategies, which mix the parties' models over a topology."""


@dataclass(frozen=True)
class DpsgdSpec(GossipSpec):
    """Train, then mix with the neighbours; ``overlap``: mix while training."""

    overlap: bool = False

    name, made_by = "dpsgd", "dpsgd:DPSGD"


@dataclass(frozen=True)
class SgpSpec(GossipSpec):
    """Stochastic gradient push: for directed graphs of any kind."""

    name, made_by = "sgp", "sgp:SGP"


@dataclass(frozen=True)
class D2Spec(GossipSpec):
    """Exact diffusion: gossip that is not biased by non-IID data."""

    name, made_by = "d2", "d2:D2"


@dataclass(frozen=True)
class GradientTrackingSpec(GossipSpec):
    """Every party follows an estimate of the mean gradient; twice the bytes."""

    name, made_by = "gradient_tracking", "gradient_tracking:GradientTracking"
    corrects = True
    no_momentum = "whose corrections it enlarges until they diverge"


@dataclass(frozen=True)
class QuasiGlobalSpec(GossipSpec):
    """Gossip with quasi-global momentum, which replaces the local optimiser's momentum."""

    momentum: Fraction = 0.9
    decay: Fraction = 0.9

    name, made_by = "quasi_global", "quasi_global:QuasiGlobal"
    no_momentum = "which takes its place"


@dataclass(frozen=True)
class NoLoCoSpec(GossipSpec):
    """DiLoCo by gossip: many local steps, then an outer step on the neighbours' mean."""

    lr: Positive = 0.7
    momentum: Fraction = 0.5
    pull: Positive = 1.0

    name, made_by = "noloco", "noloco:NoLoCo"
    keeps_optimizer = True


@dataclass(frozen=True)
class AdpsgdSpec(GossipSpec):
    """Average with one neighbour at a time, in no order; one party a rank."""

    name, made_by = "adpsgd", "adpsgd:ADPSGD"


SPECS: Final[dict[str, type[StrategySpec]]] = {
    one.name: one
    for one in list(vars().values())
    if isinstance(one, type) and issubclass(one, StrategySpec) and "made_by" in vars(one)
}
"""The specifications of all built-in strategies, by name."""
