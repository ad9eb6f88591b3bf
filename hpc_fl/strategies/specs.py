"""What each algorithm is: its options with their limits, and with what else it can go.

The algorithms inherit these classes; the configuration and the tables of the documentation read them. Imports
neither NumPy nor torch: the check of a configuration must not wait for them.
"""

from dataclasses import dataclass
from typing import ClassVar, Final, Literal

from hpc_fl.limits import Count, Fraction, NotNegative, Positive, Share, Whole

Weighting = Literal["samples", "equal", "tokens"]
"""By what parties count: their samples, one each, or their tokens that have a label."""


@dataclass(frozen=True)
class StrategySpec:
    """The options of an algorithm, and what is true of it.

    ``made_by``: its class, ``module:Class`` of this package. ``corrects``: it changes the gradients of local
    steps, so that the loss does not tell the whole of them. ``by_share``: it accounts for what each party has
    added, and must know everyone's share. ``whole_models``: it has whole models of parties, each on one rank.
    ``no_momentum``: why the local optimiser must have none; empty where it may. ``paces``: in which it goes,
    the usual one first. ``keeps_optimizer``: parties' local optimisers remember their earlier rounds.
    ``keeps``: buffers of the model's size that it remembers of each party.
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
class AgreedSpec(StrategySpec):
    """An algorithm of parties that agree on one model; ``weighting``: by what they count in it."""

    weighting: Weighting = "samples"


@dataclass(frozen=True)
class FedAvgSpec(AgreedSpec):
    """Federated averaging."""

    lr: Positive = 1.0

    name, made_by = "fedavg", "fedavg:FedAvg"
    paces: ClassVar[tuple[str, ...]] = ("synchronous", "ssp")


@dataclass(frozen=True)
class FedAvgMSpec(AgreedSpec):
    """Federated averaging with server momentum."""

    lr: Positive = 1.0
    momentum: Fraction = 0.9

    name, made_by = "fedavgm", "fedavgm:FedAvgM"


@dataclass(frozen=True)
class DiLoCoSpec(FedAvgMSpec):
    """Many local steps by an optimiser that each party keeps, then one of Nesterov's on their mean; the model
    may travel in fragments meanwhile.
    """

    lr: Positive = 0.7
    nesterov: bool = True
    fragments: Count = 1
    delay: Whole = 0
    blend: Fraction = 0.0

    name, made_by = "diloco", "diloco:DiLoCo"
    keeps_optimizer = True


@dataclass(frozen=True)
class FedProxSpec(FedAvgSpec):
    """Federated averaging whose parties are held near the model that they received."""

    mu: NotNegative = 0.01

    name, made_by = "fedprox", "fedprox:FedProx"
    corrects = True


@dataclass(frozen=True)
class ScaffoldSpec(FedAvgSpec):
    """Control variates take out of a party's gradients what is only its own; twice the bytes."""

    option: Literal[1, 2] | None = None

    name, made_by = "scaffold", "scaffold:Scaffold"
    keeps = 1
    corrects = by_share = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class FedNovaSpec(FedAvgMSpec):
    """Parties with unlike numbers of steps do not pull the optimum their way."""

    momentum: Fraction = 0.0

    name, made_by = "fednova", "fednova:FedNova"
    by_share = True


@dataclass(frozen=True)
class FedDynSpec(AgreedSpec):
    """Each party's loss gets a term that grows until all agree on the optimum of the sum."""

    alpha: Positive = 0.1

    name, made_by = "feddyn", "feddyn:FedDyn"
    keeps = 1
    corrects = by_share = True


@dataclass(frozen=True)
class AdmmSpec(AgreedSpec):
    """Consensus ADMM: parties are held to the agreed model by a spring and a price."""

    rho: Positive = 0.1
    l1: NotNegative = 0.0

    name, made_by = "admm", "admm:ADMM"
    keeps = 1
    corrects = by_share = True
    paces = ("synchronous", "ssp", "asynchronous")


@dataclass(frozen=True)
class EasgdSpec(AgreedSpec):
    """Elastic averaging: parties keep models of their own, each on a spring to the centre."""

    rho: Positive = 1.0

    name, made_by = "easgd", "easgd:EASGD"
    keeps = 1
    by_share = True


@dataclass(frozen=True)
class EnsembleSpec(AgreedSpec):
    """Parties' models stay apart; their outputs are averaged, or vote."""

    combine: Literal["mean", "vote"] = "mean"

    name, made_by = "ensemble", "ensemble:Ensemble"
    keeps = 1
    whole_models = True


@dataclass(frozen=True)
class DistilSpec(FedAvgSpec):
    """Federated averaging, after which the model learns the answers of all parties' models."""

    steps: Count = 100
    temperature: Positive = 1.0
    shared: str | None = None

    name, made_by = "distil", "distil:Distil"
    whole_models = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class DittoSpec(FedAvgSpec):
    """Federated averaging, and a model of its own for each party, held near the agreed one."""

    mu: NotNegative = 0.1

    name, made_by = "ditto", "ditto:Ditto"
    keeps = 1
    corrects = whole_models = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class FedSgdSpec(AgreedSpec):
    """One gradient a round: synchronous SGD."""

    lr: Positive = 0.1
    momentum: Fraction = 0.0
    weight_decay: NotNegative = 0.0

    name, made_by = "fedsgd", "fedsgd:FedSGD"


Ages = Literal["constant", "hinge", "polynomial"]
"""How the weight of an update falls with the versions that came since it began."""


@dataclass(frozen=True)
class FedAsyncSpec(AgreedSpec):
    """Asynchronous: each arrival pulls the model towards its own."""

    alpha: Share = 0.6
    staleness: Ages = "polynomial"

    name, made_by = "fedasync", "fedasync:FedAsync"
    paces = ("asynchronous",)


@dataclass(frozen=True)
class FedBuffSpec(AgreedSpec):
    """Asynchronous: every ``buffer`` arrivals make a version of the model."""

    buffer: Count = 8
    lr: Positive = 1.0
    staleness: Ages = "polynomial"
    compensate: NotNegative = 0.0

    name, made_by = "fedbuff", "fedbuff:FedBuff"
    paces = ("asynchronous",)


@dataclass(frozen=True)
class AdaptiveSpec(AgreedSpec):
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
class MixedSpec(StrategySpec):
    """An algorithm of parties that keep models of their own, over ``exchange.topology``."""


@dataclass(frozen=True)
class DpsgdSpec(MixedSpec):
    """Train, then mix with the neighbours; ``overlap``: mix while training."""

    overlap: bool = False

    name, made_by = "dpsgd", "dpsgd:DPSGD"


@dataclass(frozen=True)
class SgpSpec(MixedSpec):
    """Stochastic gradient push: for directed graphs of any kind."""

    name, made_by = "sgp", "sgp:SGP"


@dataclass(frozen=True)
class D2Spec(MixedSpec):
    """Exact diffusion: not biased by parties' different data."""

    name, made_by = "d2", "d2:D2"


@dataclass(frozen=True)
class GradientTrackingSpec(MixedSpec):
    """Every party follows an estimate of the mean gradient; twice the bytes."""

    name, made_by = "gradient_tracking", "gradient_tracking:GradientTracking"
    corrects = True
    no_momentum = "whose corrections it enlarges until they diverge"


@dataclass(frozen=True)
class QuasiGlobalSpec(MixedSpec):
    """Momentum along the way of the mixed models, in place of the local optimiser's."""

    momentum: Fraction = 0.9
    decay: Fraction = 0.9

    name, made_by = "quasi_global", "quasi_global:QuasiGlobal"
    no_momentum = "which takes its place"


@dataclass(frozen=True)
class NoLoCoSpec(MixedSpec):
    """DiLoCo by gossip: many local steps, then one on the neighbours' mean; twice the bytes."""

    lr: Positive = 0.7
    momentum: Fraction = 0.5
    pull: Positive = 1.0

    name, made_by = "noloco", "noloco:NoLoCo"
    keeps_optimizer = True


@dataclass(frozen=True)
class AdpsgdSpec(MixedSpec):
    """Average with one neighbour at a time, in no order; one party a rank."""

    name, made_by = "adpsgd", "adpsgd:ADPSGD"


SPECS: Final[dict[str, type[StrategySpec]]] = {
    one.name: one
    for one in list(vars().values())
    if isinstance(one, type) and issubclass(one, StrategySpec) and "made_by" in vars(one)
}
"""By name: all above that have a class."""
