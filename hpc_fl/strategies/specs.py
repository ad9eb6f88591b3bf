"""The specification of each strategy: its options with their limits, and its compatibility flags.

The strategies inherit from these classes, and the configuration and the documentation's tables read them.
This module imports neither NumPy nor torch, so that validating a configuration is fast.
"""

from dataclasses import dataclass
from typing import Any, ClassVar, Final, Literal

from hpc_fl.core.limits import Count, Fraction, NonNegativeInt, NotNegative, Population, Positive, Share

Weighting = Literal["samples", "equal", "tokens"] | tuple[Positive, ...] | dict[str | int, Positive]
"""A party's weight in the mean: its number of samples, 1, its number of labelled tokens, or a given number.

Numbers are listed in the order of the parties, or mapped to from the parties' names or ids.
"""
Family = Literal[
    "averaging", "drift_correcting", "outer_optimizer", "gradient", "personalised", "ensemble",
    "distillation", "asynchronous", "gossip", "custom",
]  # fmt: skip


class StrategySpec:
    """The options of a strategy, as dataclass fields, and its properties, as class variables.

    Attributes:
        name: The strategy's name in a configuration.
        made_by: Its class, as ``module:Class`` within this package.
        family: The kind of algorithm, which decides the modes that run it and the engine's parts for it.
        only_averages: Whether it is the plain mean at its defaults, so that it needs no server.
        any_local_steps: Whether it uses only a party's trained model, however the steps were taken.
        gradient_only: Whether a party takes one batch and sends minus its gradient.
        steps_ahead: Whether parties may start ahead of the global model (:mod:`.step_ahead`). A user's
            strategy has to declare this itself, and does not inherit it from a built-in one.
        corrects: Whether it modifies local gradients, so that they are not those of the loss alone.
        by_share: Whether its server step needs each party's share of the total weight.
        sums_updates: Whether the server's state and each party's add up all of that party's updates.
        pulls_by_rho: Whether each party pulls the global model by ``rho`` times the local learning rate.
        whole_models: Whether it needs parties' whole models, each on one rank.
        no_momentum: The reason why the local optimiser must have no momentum, or "" if it may.
        adds_local_momentum: Whether it adds its own momentum to the local steps, which must be plain SGD's.
        paces: The supported synchronisation modes, with the default first.
        keeps_optimizer: Whether local optimiser state persists across rounds.
        keeps: The number of model-sized buffers that it stores for each party.
        temporaries: The model-sized buffers per rank and per training party that its updates need briefly.
        host_state: Patterns (:mod:`fnmatch`) that name state to keep in host memory on a GPU. All other state
            is restored to the model's devices.
        directed: Whether it gossips with column-stochastic weights (push-sum), not doubly stochastic ones.
        lazy: Whether it mixes with (I + W) / 2, which has no negative eigenvalues, instead of a symmetric W.
        pairwise: Whether it averages with one neighbour at a time, instead of applying the mixing matrix.
    """

    name: ClassVar[str]
    made_by: ClassVar[str]
    family: ClassVar[Family] = "custom"
    only_averages: ClassVar[bool] = False
    any_local_steps: ClassVar[bool] = False
    gradient_only: ClassVar[bool] = False
    steps_ahead: ClassVar[bool] = False
    corrects: ClassVar[bool] = False
    by_share: ClassVar[bool] = False
    sums_updates: ClassVar[bool] = False
    pulls_by_rho: ClassVar[bool] = False
    whole_models: ClassVar[bool] = False
    no_momentum: ClassVar[str] = ""
    adds_local_momentum: ClassVar[bool] = False
    paces: ClassVar[tuple[str, ...]] = ("synchronous",)
    keeps_optimizer: ClassVar[bool] = False
    keeps: ClassVar[int] = 0
    temporaries: ClassVar[tuple[float, float]] = (0, 0)
    host_state: ClassVar[tuple[str, ...]] = ()
    directed: ClassVar[bool] = False
    lazy: ClassVar[bool] = False
    pairwise: ClassVar[bool] = False

    @classmethod
    def is_of_family(cls, *families: Family) -> bool:
        """Return whether any base class has one of the ``families``. A user's class may combine several."""
        return any(vars(base).get("family") in families for base in cls.__mro__)


@dataclass(frozen=True, kw_only=True)
class GlobalModelSpec(StrategySpec):
    """The base specification of strategies with a global model. ``weighting`` sets the parties' weights."""

    weighting: Weighting = "samples"


@dataclass(frozen=True)
class FedAvgSpec(GlobalModelSpec):
    """Federated averaging."""

    lr: Positive = 1.0

    name = "fedavg"
    made_by = "fedavg:FedAvg"
    family: ClassVar[Family] = "averaging"
    only_averages = any_local_steps = steps_ahead = True
    paces: ClassVar[tuple[str, ...]] = ("synchronous", "ssp")


@dataclass(frozen=True)
class FedAvgMSpec(GlobalModelSpec):
    """Federated averaging with server momentum."""

    lr: Positive = 1.0
    momentum: Fraction = 0.9

    name = "fedavgm"
    made_by = "fedavgm:FedAvgM"
    family: ClassVar[Family] = "averaging"
    any_local_steps = steps_ahead = True


@dataclass(frozen=True)
class DiLoCoSpec(FedAvgMSpec):
    """DiLoCo: many local steps, then an outer Nesterov step. The model may be streamed in fragments."""

    lr: Positive = 0.7
    nesterov: bool = True
    fragments: Count = 1
    delay: NonNegativeInt = 0
    blend: Fraction = 0.0

    name = "diloco"
    made_by = "diloco:DiLoCo"
    family = "outer_optimizer"
    keeps_optimizer = True


@dataclass(frozen=True)
class FedProxSpec(FedAvgSpec):
    """Federated averaging with a proximal term in the local loss."""

    mu: NotNegative = 0.01

    name = "fedprox"
    made_by = "fedprox:FedProx"
    only_averages = any_local_steps = steps_ahead = False
    corrects = True


@dataclass(frozen=True)
class ScaffoldSpec(FedAvgSpec):
    """SCAFFOLD: control variates correct client drift, at twice the bytes."""

    option: Literal[1, 2] | None = None

    name = "scaffold"
    made_by = "scaffold:Scaffold"
    family = "drift_correcting"
    only_averages = any_local_steps = steps_ahead = False
    keeps = 1
    temporaries = (2, 0)
    corrects = by_share = sums_updates = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class FedNovaSpec(FedAvgMSpec):
    """FedNova: updates are normalised by their number of local steps."""

    momentum: Fraction = 0.0

    name = "fednova"
    made_by = "fednova:FedNova"
    family = "drift_correcting"
    by_share = True
    any_local_steps = False
    steps_ahead = False


@dataclass(frozen=True)
class FedDynSpec(GlobalModelSpec):
    """FedDyn: dynamic regularisation aligns the local optima with the global one."""

    alpha: Positive = 0.1

    name = "feddyn"
    made_by = "feddyn:FedDyn"
    family = "drift_correcting"
    keeps = 1
    corrects = by_share = sums_updates = True


@dataclass(frozen=True)
class AdmmSpec(GlobalModelSpec):
    """Consensus ADMM, with an optional lasso penalty."""

    rho: Positive = 0.1
    l1: NotNegative = 0.0

    name = "admm"
    made_by = "admm:ADMM"
    family = "drift_correcting"
    keeps = 1
    temporaries = (2, 0)
    corrects = by_share = sums_updates = True
    paces = ("synchronous", "ssp", "asynchronous")


@dataclass(frozen=True)
class EasgdSpec(GlobalModelSpec):
    """Elastic averaging: each party keeps its own model, which is pulled towards the global model."""

    rho: Positive = 1.0

    name = "easgd"
    made_by = "easgd:EASGD"
    family = "drift_correcting"
    keeps = 1
    temporaries = (4, 1)
    by_share = pulls_by_rho = True


@dataclass(frozen=True)
class EnsembleSpec(GlobalModelSpec):
    """An ensemble of the parties' models, whose outputs are averaged or vote."""

    combine: Literal["mean", "vote"] = "mean"

    name = "ensemble"
    made_by = "ensemble:Ensemble"
    family = "ensemble"
    keeps = 1
    temporaries = (1, 1)
    whole_models = any_local_steps = True


@dataclass(frozen=True)
class DistilSpec(FedAvgSpec):
    """Federated averaging followed by distillation from the parties' models."""

    steps: Count = 100
    temperature: Positive = 1.0
    shared: str | None = None

    name = "distil"
    made_by = "distil:Distil"
    family = "distillation"
    only_averages = any_local_steps = steps_ahead = False
    whole_models = True
    temporaries = (5, 0)
    paces = ("synchronous",)


@dataclass(frozen=True)
class DittoSpec(FedAvgSpec):
    """Ditto: federated averaging, plus a personalised model for each party."""

    mu: NotNegative = 0.1

    name = "ditto"
    made_by = "ditto:Ditto"
    family = "personalised"
    only_averages = any_local_steps = steps_ahead = False
    keeps = 1
    temporaries = (0.75, 1)
    corrects = whole_models = True
    paces = ("synchronous",)


@dataclass(frozen=True)
class FedSgdSpec(GlobalModelSpec):
    """One gradient a round: synchronous SGD."""

    lr: Positive = 0.1
    momentum: Fraction = 0.0
    weight_decay: NotNegative = 0.0

    name = "fedsgd"
    made_by = "fedsgd:FedSGD"
    family = "gradient"
    gradient_only = True


Ages = Literal["constant", "hinge", "polynomial"]
"""The functions that discount an update by its staleness."""


@dataclass(frozen=True)
class FedAsyncSpec(GlobalModelSpec):
    """Asynchronous: each arrival pulls the model towards its own."""

    alpha: Share = 0.6
    staleness: Ages = "polynomial"

    name = "fedasync"
    made_by = "fedasync:FedAsync"
    family = "asynchronous"
    any_local_steps = True
    paces = ("asynchronous",)


@dataclass(frozen=True)
class FedBuffSpec(GlobalModelSpec):
    """Asynchronous: every ``buffer`` arrivals make a version of the model."""

    buffer: Population = 8
    lr: Positive = 1.0
    staleness: Ages = "polynomial"
    compensate: NotNegative = 0.0

    name = "fedbuff"
    made_by = "fedbuff:FedBuff"
    family = "asynchronous"
    any_local_steps = True
    paces = ("asynchronous",)


@dataclass(frozen=True)
class AdaptiveSpec(GlobalModelSpec):
    """An adaptive server optimiser. ``tau`` bounds how much a small second moment can enlarge a step."""

    lr: Positive = 0.01
    beta1: Fraction = 0.9
    tau: Positive = 1e-3

    family = "averaging"
    any_local_steps = True


@dataclass(frozen=True)
class FedAdagradSpec(AdaptiveSpec):
    """Adaptive server optimiser: sum of squares."""

    beta1: Fraction = 0.0

    name = "fedadagrad"
    made_by = "fedopt:FedAdagrad"


@dataclass(frozen=True)
class FedAdamSpec(AdaptiveSpec):
    """Adaptive server optimiser: exponential mean of squares."""

    beta2: Fraction = 0.99

    name = "fedadam"
    made_by = "fedopt:FedAdam"
    steps_ahead = True


@dataclass(frozen=True)
class FedYogiSpec(AdaptiveSpec):
    """Adaptive server optimiser: additive change of squares."""

    beta2: Fraction = 0.99

    name = "fedyogi"
    made_by = "fedopt:FedYogi"
    steps_ahead = True


@dataclass(frozen=True)
class GossipSpec(StrategySpec):
    """The base specification of gossip strategies, which mix the parties' models over a topology."""

    family = "gossip"


@dataclass(frozen=True)
class DpsgdSpec(GossipSpec):
    """Train, then mix with the neighbours; ``overlap``: mix while training."""

    overlap: bool = False

    name = "dpsgd"
    made_by = "dpsgd:DPSGD"
    any_local_steps = True


class SgpSpec(GossipSpec):
    """Stochastic gradient push: for directed graphs of any kind."""

    name = "sgp"
    made_by = "sgp:SGP"
    any_local_steps = directed = True


class D2Spec(GossipSpec):
    """Exact diffusion: gossip that is not biased by non-IID data."""

    name = "d2"
    made_by = "d2:D2"
    lazy = True
    temporaries = (1, 1)


class GradientTrackingSpec(GossipSpec):
    """Every party follows an estimate of the mean gradient; twice the bytes."""

    name = "gradient_tracking"
    made_by = "gradient_tracking:GradientTracking"
    corrects = True
    no_momentum = "whose corrections it enlarges until they diverge"


@dataclass(frozen=True)
class QuasiGlobalSpec(GossipSpec):
    """Gossip with quasi-global momentum, which replaces the local optimiser's momentum."""

    momentum: Fraction = 0.9
    decay: Fraction = 0.9

    name = "quasi_global"
    made_by = "quasi_global:QuasiGlobal"
    no_momentum = "which takes its place"
    adds_local_momentum = True


@dataclass(frozen=True)
class NoLoCoSpec(GossipSpec):
    """DiLoCo by gossip: many local steps, then an outer step on the neighbours' mean."""

    lr: Positive = 0.7
    momentum: Fraction = 0.5
    pull: Positive = 1.0

    name = "noloco"
    made_by = "noloco:NoLoCo"
    keeps_optimizer = any_local_steps = True


class AdpsgdSpec(GossipSpec):
    """Average with one neighbour at a time, in no order; one party a rank."""

    name = "adpsgd"
    made_by = "adpsgd:ADPSGD"
    any_local_steps = pairwise = True


SPECS: Final[dict[str, type[Any]]] = {
    cls.name: cls
    for cls in list(vars().values())
    if isinstance(cls, type) and issubclass(cls, StrategySpec) and "made_by" in vars(cls)
}
"""The specifications of all built-in strategies, by name."""
