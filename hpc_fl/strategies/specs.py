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
    """The base specification of strategies with a global model."""

    weighting: Weighting = "samples"
    """Weight of a party in the mean: its samples, its labelled tokens, equal, or a given number.

    Numbers are listed in the order of the parties, or mapped to from the parties' names or ids.
    """


@dataclass(frozen=True)
class FedAvgSpec(GlobalModelSpec):
    """Federated averaging (FedAvg)."""

    lr: Positive = 1.0
    """Server learning rate; 1 is plain averaging."""

    name = "fedavg"
    made_by = "fedavg:FedAvg"
    family: ClassVar[Family] = "averaging"
    only_averages = any_local_steps = steps_ahead = True
    paces: ClassVar[tuple[str, ...]] = ("synchronous", "ssp")


@dataclass(frozen=True)
class FedAvgMSpec(GlobalModelSpec):
    """FedAvg with server momentum."""

    lr: Positive = 1.0
    """Server learning rate; 1 is plain averaging."""
    momentum: Fraction = 0.9
    """Server momentum."""

    name = "fedavgm"
    made_by = "fedavgm:FedAvgM"
    family: ClassVar[Family] = "averaging"
    any_local_steps = steps_ahead = True


@dataclass(frozen=True)
class DiLoCoSpec(FedAvgMSpec):
    """DiLoCo: many local steps with a persistent local optimiser, then an outer Nesterov step."""

    lr: Positive = 0.7
    """Outer learning rate."""
    nesterov: bool = True
    """Use Nesterov momentum. False takes the server step of ``fedavgm``."""
    fragments: Count = 1
    """Streaming DiLoCo: send the model in this many fragments of whole parameters, spread over the round."""
    delay: NonNegativeInt = 0
    """Apply a fragment's result this many local steps after it was sent. Training continues meanwhile."""
    blend: Fraction = 0.0
    """Weight of a party's own values when a fragment's result is merged into its model."""

    name = "diloco"
    made_by = "diloco:DiLoCo"
    family = "outer_optimizer"
    keeps_optimizer = True


@dataclass(frozen=True)
class FedProxSpec(FedAvgSpec):
    """FedProx: FedAvg with a proximal term in the local loss."""

    mu: NotNegative = 0.01
    """Strength of the proximal term. 0 is FedAvg."""

    name = "fedprox"
    made_by = "fedprox:FedProx"
    only_averages = any_local_steps = steps_ahead = False
    corrects = True


@dataclass(frozen=True)
class ScaffoldSpec(FedAvgSpec):
    """SCAFFOLD: control variates correct client drift on non-IID data, at twice the bytes."""

    option: Literal[1, 2] | None = None
    """The paper's rule for the control variate. 1 takes the full local gradient, in another pass over the
    data. 2 estimates it from the update of local SGD. Null means 2 with SGD, and otherwise 1.
    """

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
    """Strength of the regulariser."""

    name = "feddyn"
    made_by = "feddyn:FedDyn"
    family = "drift_correcting"
    keeps = 1
    corrects = by_share = sums_updates = True


@dataclass(frozen=True)
class AdmmSpec(GlobalModelSpec):
    """Consensus ADMM."""

    rho: Positive = 0.1
    """Penalty parameter of the augmented Lagrangian."""
    l1: NotNegative = 0.0
    """L1 (lasso) penalty on all parameters."""

    name = "admm"
    made_by = "admm:ADMM"
    family = "drift_correcting"
    keeps = 1
    temporaries = (2, 0)
    corrects = by_share = sums_updates = True
    paces = ("synchronous", "ssp", "asynchronous")


@dataclass(frozen=True)
class EasgdSpec(GlobalModelSpec):
    """Elastic averaging SGD: each party keeps its own model, which is pulled towards the global model."""

    rho: Positive = 1.0
    """Strength of the elastic pull."""

    name = "easgd"
    made_by = "easgd:EASGD"
    family = "drift_correcting"
    keeps = 1
    temporaries = (4, 1)
    by_share = pulls_by_rho = True


@dataclass(frozen=True)
class EnsembleSpec(GlobalModelSpec):
    """Each party trains its own model, and the models predict as an ensemble. ``weighting`` has no effect."""

    combine: Literal["mean", "vote"] = "mean"
    """Average the members' outputs, or take a majority vote."""

    name = "ensemble"
    made_by = "ensemble:Ensemble"
    family = "ensemble"
    keeps = 1
    temporaries = (1, 1)
    whole_models = any_local_steps = True


@dataclass(frozen=True)
class DistilSpec(FedAvgSpec):
    """Ensemble distillation (FedDF): after averaging, the global model is distilled from the parties' models.

    ``weighting`` also weights these teachers.
    """

    steps: Count = 100
    """Distillation steps per round, with ``training.optimizer`` and ``training.batch_size``."""
    temperature: Positive = 1.0
    """Softmax temperature. Above 1 it softens the teachers' probabilities."""
    shared: str | None = None
    """Files (``.npy``, or ``.npz`` with ``x``) of unlabelled public samples that all ranks have.

    Null means the parties' own samples.
    """

    name = "distil"
    made_by = "distil:Distil"
    family = "distillation"
    only_averages = any_local_steps = steps_ahead = False
    whole_models = True
    temporaries = (5, 0)
    paces = ("synchronous",)


@dataclass(frozen=True)
class DittoSpec(FedAvgSpec):
    """Ditto: each party also trains a personalised model."""

    mu: NotNegative = 0.1
    """Strength of the pull of a personalised model towards the global model. 0 trains it on local data alone.
    """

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
    """FedSGD (synchronous SGD): each party sends one gradient per round."""

    lr: Positive = 0.1
    """Server learning rate."""
    momentum: Fraction = 0.0
    """Momentum."""
    weight_decay: NotNegative = 0.0
    """L2 weight decay, added to the mean gradient."""

    name = "fedsgd"
    made_by = "fedsgd:FedSGD"
    family = "gradient"
    gradient_only = True


Ages = Literal["constant", "hinge", "polynomial"]
"""The functions that discount an update by its staleness."""


@dataclass(frozen=True)
class FedAsyncSpec(GlobalModelSpec):
    """FedAsync (Xie et al., 2019): each arriving update makes a new version of the model."""

    alpha: Share = 0.6
    """Mixing weight of an update with staleness 0."""
    staleness: Ages = "polynomial"
    """The function that discounts an update by its staleness."""

    name = "fedasync"
    made_by = "fedasync:FedAsync"
    family = "asynchronous"
    any_local_steps = True
    paces = ("asynchronous",)


@dataclass(frozen=True)
class FedBuffSpec(GlobalModelSpec):
    """FedBuff (Nguyen et al., AISTATS 2022): buffered asynchronous aggregation."""

    buffer: Population = 8
    """Number of arrivals per server step. It may exceed the number of parties."""
    lr: Positive = 1.0
    """Server learning rate."""
    staleness: Ages = "polynomial"
    """The function that discounts an update by its staleness."""
    compensate: NotNegative = 0.0
    """Strength of DC-ASGD's correction of stale updates. 0 turns it off."""

    name = "fedbuff"
    made_by = "fedbuff:FedBuff"
    family = "asynchronous"
    any_local_steps = True
    paces = ("asynchronous",)


@dataclass(frozen=True)
class AdaptiveSpec(GlobalModelSpec):
    """The base specification of adaptive server optimisers."""

    lr: Positive = 0.01
    """Server learning rate."""
    beta1: Fraction = 0.9
    """Momentum of the mean update."""
    tau: Positive = 1e-3
    """Adaptivity: the constant that is added to the square root of the second moment."""

    family = "averaging"
    any_local_steps = True


@dataclass(frozen=True)
class FedAdagradSpec(AdaptiveSpec):
    """FedAdagrad: Adagrad as the server optimiser."""

    beta1: Fraction = 0.0

    name = "fedadagrad"
    made_by = "fedopt:FedAdagrad"


@dataclass(frozen=True)
class FedAdamSpec(AdaptiveSpec):
    """FedAdam: Adam as the server optimiser."""

    beta2: Fraction = 0.99
    """Decay rate of the second moment."""

    name = "fedadam"
    made_by = "fedopt:FedAdam"
    steps_ahead = True


@dataclass(frozen=True)
class FedYogiSpec(AdaptiveSpec):
    """FedYogi: Yogi as the server optimiser."""

    beta2: Fraction = 0.99
    """Decay rate of the second moment."""

    name = "fedyogi"
    made_by = "fedopt:FedYogi"
    steps_ahead = True


@dataclass(frozen=True)
class GossipSpec(StrategySpec):
    """The base specification of gossip strategies, which mix the parties' models over a topology."""

    family = "gossip"


@dataclass(frozen=True)
class DpsgdSpec(GossipSpec):
    """Decentralised parallel SGD (D-PSGD). Like every gossip strategy, it needs ``exchange.topology``."""

    overlap: bool = False
    """Mix the models from the start of the round while the parties train.

    It takes one more buffer per party.
    """

    name = "dpsgd"
    made_by = "dpsgd:DPSGD"
    any_local_steps = True


class SgpSpec(GossipSpec):
    """Stochastic gradient push (push-sum): gossip over any directed graph."""

    name = "sgp"
    made_by = "sgp:SGP"
    any_local_steps = directed = True


class D2Spec(GossipSpec):
    """D² (exact diffusion): gossip that non-IID data do not bias. The topology must be undirected."""

    name = "d2"
    made_by = "d2:D2"
    lazy = True
    temporaries = (1, 1)


class GradientTrackingSpec(GossipSpec):
    """Gossip with gradient tracking.

    Two buffers are sent: the model and the estimate of the mean gradient.
    """

    name = "gradient_tracking"
    made_by = "gradient_tracking:GradientTracking"
    corrects = True
    no_momentum = "whose corrections it enlarges until they diverge"


@dataclass(frozen=True)
class QuasiGlobalSpec(GossipSpec):
    """Gossip with quasi-global momentum. It replaces the local optimiser's momentum, which must be 0."""

    momentum: Fraction = 0.9
    """Weight of the momentum buffer in local steps (beta)."""
    decay: Fraction = 0.9
    """Decay of the momentum buffer per round (mu). The paper sets it equal to beta."""

    name = "quasi_global"
    made_by = "quasi_global:QuasiGlobal"
    no_momentum = "which takes its place"
    adds_local_momentum = True


@dataclass(frozen=True)
class NoLoCoSpec(GossipSpec):
    """NoLoCo: DiLoCo by gossip. Two buffers are sent: the model and the local update."""

    lr: Positive = 0.7
    """Outer learning rate."""
    momentum: Fraction = 0.5
    """Outer momentum."""
    pull: Positive = 1.0
    """Strength of the pull towards the neighbours' mean."""

    name = "noloco"
    made_by = "noloco:NoLoCo"
    keeps_optimizer = any_local_steps = True


class AdpsgdSpec(GossipSpec):
    """Asynchronous gossip (AD-PSGD). It needs one party per rank and a static undirected topology."""

    name = "adpsgd"
    made_by = "adpsgd:ADPSGD"
    any_local_steps = pairwise = True


SPECS: Final[dict[str, type[Any]]] = {
    cls.name: cls
    for cls in list(vars().values())
    if isinstance(cls, type) and issubclass(cls, StrategySpec) and "made_by" in vars(cls)
}
"""The specifications of all built-in strategies, by name."""
