"""The ``exchange`` section: how updates are transformed, compressed, sent and aggregated."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, get_args

from pydantic import BeforeValidator, Field, field_validator, model_validator

from hpc_fl.compression.defaults import GOSSIP, TRAIN
from hpc_fl.compression.four_bits import is_four_bits
from hpc_fl.config.aggregators import Aggregator, Mean
from hpc_fl.config.codecs import SECTIONS, Codec, CustomCodec
from hpc_fl.config.privacy import AdaptiveClipSection, ClipSection, NoiseSection, Secure
from hpc_fl.config.section import Custom, Named, Section, expand, one_of
from hpc_fl.core.limits import Count, Fraction, Positive, Share

if TYPE_CHECKING:
    Transform = Named
else:
    Transform = one_of("clip", ClipSection, AdaptiveClipSection, NoiseSection, Custom)


class ErrorFeedbackSection(Section):
    """Error feedback: the part of an update that compression drops is added to the party's next update.

    Attributes:
        enabled: None turns it on if the codec needs it.
        decay: The fraction of the residual that is added.
        momentum: The momentum correction of Deep Gradient Compression.
        masking: Clear the momentum of the elements that were sent.
        local: Keep unsent changes in the party's own model instead, until some party sends the element.
    """

    enabled: bool | None = None
    decay: Share = 1.0
    momentum: Fraction = 0.0
    masking: bool = False
    local: bool = False


def _expand_error_feedback(value: Any) -> Any:
    """Expand ``true``, ``false`` or null into a section. Options without ``enabled`` turn it on."""
    if value is None or isinstance(value, bool):
        return {"enabled": value}
    if isinstance(value, dict):
        return {"enabled": True, **value}
    if not isinstance(value, ErrorFeedbackSection):
        raise ValueError(f"got {value!r}, expected true, false, null, or its options")
    return value


class Dense(Section):
    """The float32 allreduce algorithm. ``auto`` measures them briefly, and caches the fastest per cluster."""

    algorithm: Literal["auto", "mpi", "ring", "doubling", "twolevel"] = "auto"


class SparseSection(Section):
    """The sparse allreduce.

    Attributes:
        scheme: The algorithm. ``auto`` takes the cheapest exact one, but with two levels ``bounded`` once
            that could exceed a quarter of a dense ring's bytes. ``exact`` never does.
        global_k: Keep only as many elements of the sum as one rank selects.
        refresh: The number of rounds for which ``regions`` reuses its boundaries.
    """

    scheme: Literal["auto", "exact", "gather", "doubling", "split", "regions", "bounded"] = "auto"
    global_k: bool = False
    refresh: Count = 32


class _Rectangle(Named):
    rows: Count | None = None


class _Regular(Named):
    degree: Count = 4


class BaseGraphSection(Named):
    """The Base-(k+1) graph: at most ``degree`` neighbours a round, and exact consensus in a few rounds."""

    name: Literal["base"] = "base"
    degree: Count = 1


class ErdosRenyi(Named):
    """A random graph with edge probability ``p`` (None: 2 ln n / n), redrawn until it is connected."""

    name: Literal["erdos_renyi"] = "erdos_renyi"
    p: Share | None = None


class SmallWorld(Named):
    """A Watts-Strogatz graph: a ring with ``degree`` neighbours, each edge rewired with probability ``p``."""

    name: Literal["small_world"] = "small_world"
    degree: Count = 4
    p: Share = 0.1


class Hierarchical(Named):
    """Average within each machine or rank, then mix the groups' means over the topology ``between``."""

    name: Literal["hierarchical"] = "hierarchical"
    group: Literal["machine", "rank"] = "machine"
    between: Literal["ring", "complete", "exponential", "one_peer_exponential"] = "exponential"


class FromFile(Named):
    """A matrix, a list of edges, or a graph that networkx has written.

    Attributes:
        directed: Whether an edge goes only from its first node to its second. None takes an edge that is
            listed once as undirected, unless the file is a valid directed graph as it stands.
    """

    name: Literal["file"] = "file"
    path: Path
    directed: bool | None = None


if TYPE_CHECKING:
    Topology = Named
else:
    Topology = one_of(
        "exponential",
        Named.plain("ring", "Both neighbours in a circle."),
        Named.plain("directed_ring", "The next one in a circle."),
        Named.plain("star", "Every party mixes with party 0."),
        Named.plain("complete", "Every party mixes with every other party."),
        Named.plain("hypercube", "The parties whose id differs in one bit. It needs 2^d parties."),
        Named.plain("exponential", "The parties at distances 1, 2, 4, ..., in every round."),
        Named.plain("one_peer_exponential", "One neighbour per round, at distance 1, then 2, then 4, ..."),
        Named.plain(
            "one_peer_hypercube",
            "One neighbour per round, whose id differs in bit 0, then 1, ... It needs 2^d parties.",
        ),
        BaseGraphSection,
        Named.plain("random_matching", "Random pairs, drawn again in every round."),
        _Rectangle.plain("grid", "A rectangle; ``rows`` null: the most square one."),
        _Rectangle.plain("torus", "A rectangle whose opposite sides touch; ``rows`` as for grid."),
        _Regular.plain("random_regular", "``degree`` neighbours each, drawn once."),
        ErdosRenyi,
        SmallWorld,
        _Regular.plain("expander", "``degree`` neighbours each, with a large spectral gap."),
        Hierarchical,
        FromFile,
        Custom,
    )

CHANGING = ("one_peer_exponential", "one_peer_hypercube", "base", "random_matching")
"""Topologies whose neighbours change from round to round. All but ``random_matching`` have a period."""

DIRECTED = ("directed_ring", "exponential", "one_peer_exponential")
"""Topologies in which a party does not send to those that send to it."""

GossipRule = Literal[
    "leaky_signs", "leaky_sparse", "lookahead_outer_momentum", "choco_full_step", "choco_exact_mean",
    "choco_momentum", "choco_linear", "choco_small_payload", "lookahead_periodic", "lookahead_cautious",
    "lookahead_momentum", "lookahead_low_degree", "lookahead_full_gain",
]  # fmt: skip
"""The rules of :mod:`hpc_fl.gossip.training`, which cannot be imported here because it loads torch."""


class GossipSection(Section):
    """The settings of gossip over ``exchange.topology``.

    Attributes:
        method: How models are encoded for mixing. ``auto`` takes lookahead for 1-bit and top-k where that
            is safe and no ``step`` is set, and otherwise the codec's default. A rule's name forces that rule.
        step: The consensus step size of choco, lookahead and squeeze. None derives it from the codec and the
            topology, and ``codec`` from the codec alone.
        weights: ``auto`` is Metropolis-Hastings, uniform on regular directed graphs, and push-sum for sgp.
        radius: A neighbour moves a party by at most this distance times its weight. None sets no bound.
    """

    method: Literal["auto", "dense", "direct", "choco", "lookahead", "squeeze", GossipRule] = "auto"
    step: Share | Literal["codec"] | None = None
    weights: Literal["auto", "metropolis", "uniform"] = "auto"
    radius: Positive | None = None


class ExchangeSection(Section):
    """The settings for compressing, sending and aggregating updates.

    Attributes:
        codec: How an update is encoded (compression). By default it is not (none), and stays float32 (dense).
        exact: Name patterns of the parameters that bypass the codec, and are sent as float32. None takes the
            small tensors to which ``training.optimizer_groups`` gives another learning rate.
        collective: ``auto`` takes the collective that reduces the codec's payloads. It takes allgather if
            there is none, or if momentum or the aggregator needs each party's own update.
        levels: With 2, the ranks of a node first sum their updates exactly, and only the nodes' sums are
            compressed. The result then depends on where the ranks run.
        warmup: The number of initial rounds that are sent as float32.
        delay_compensation: Correct the server's momentum and the parties' start for the delay of error
            feedback. None does so under a coarse codec, such as 1-bit or top-k.
        overlap: Exchange a round while the next one trains.
        topology: The gossip graph. None means that there is one global model (allreduce).
        secure: Secure aggregation, under which a rank sees only the sum of all updates.
    """

    transforms: tuple[Transform, ...] = ()
    aggregator: Aggregator = Mean()
    codec: Codec = SECTIONS["identity"]()
    exact: tuple[str, ...] | None = None
    error_feedback: Annotated[ErrorFeedbackSection, BeforeValidator(_expand_error_feedback)] = (
        ErrorFeedbackSection()
    )
    collective: Literal[
        "auto", "dense", "halves", "sharded", "sparse", "vote", "linear", "lowrank", "allgather"
    ] = "auto"
    dense: Dense = Dense()
    sparse: SparseSection = SparseSection()
    levels: Annotated[int, Field(ge=1, le=2)] = 1
    warmup: Annotated[int, Field(ge=0)] = 0
    delay_compensation: Literal[False] | None = None
    overlap: bool = False
    topology: Topology | None = None
    gossip: GossipSection = GossipSection()
    secure: Secure | None = None

    @model_validator(mode="wrap")
    @classmethod
    def _gossip_defaults(cls, given: Any, validate: Callable[[Any], Self]) -> Self:
        """Give the codec the defaults that it has under gossip."""
        if not isinstance(given, dict) or given.get("topology") is None:
            return validate(given)
        codec = expand(given.get("codec"))
        if not isinstance(codec, dict):
            return validate(given)
        defaults = GOSSIP.options(str(codec.get("name")), codec)
        section = validate(given | {"codec": defaults | codec})
        section.codec.model_fields_set.difference_update(defaults)  # They yield to a resumed run's values.
        return section

    @field_validator("codec")
    @classmethod
    def _codec_defaults(cls, codec: Codec) -> Codec:
        """Add the defaults that a section lacks on its own, as inside a chain: the block of 1-bit."""
        defaults = TRAIN.options(codec.name, codec.model_dump(exclude_unset=True))
        return codec.with_defaults(defaults)

    def unrotated(self) -> Self:
        """Return this section with plain blocks in place of rotated 1-bit."""
        if not self.codec.rotates:
            return self
        return self.model_copy(update={"codec": self.codec.unrotated()})

    @property
    def noise(self) -> NoiseSection | None:
        """The transform that adds differential-privacy noise to updates, if there is one."""
        return next((transform for transform in self.transforms if isinstance(transform, NoiseSection)), None)

    @property
    def compresses(self) -> bool:
        """Whether the codec sends anything but plain float32. A user's codec is taken to do so."""
        return not self.codec.spec.sends_float32

    @property
    def method(self) -> str:
        """The gossip method, with ``auto`` resolved to the codec's default, which lookahead may replace."""
        if self.gossip.method in get_args(GossipRule):
            return "choco"  # Every rule needs what CHOCO needs.
        return self.codec.spec.mixed_by[0] if self.gossip.method == "auto" else self.gossip.method

    @property
    def own_elements(self) -> str:
        """The key that makes parties keep unsent elements in their own models, or "" if none is set."""
        if self.codec.own_elements:
            return "exchange.codec.personal"
        return "exchange.error_feedback.local" if self.error_feedback.local else ""

    @property
    def carrier(self) -> str:
        """The name of the collective in use, with ``auto`` resolved, or "gossip"."""
        if self.topology is not None:
            return "gossip"
        if self.collective != "auto":
            return self.collective
        # These settings need each party's own update, which only an allgather delivers.
        per_party = self.error_feedback.momentum or self.aggregator.name != "mean" or self.own_elements
        return "allgather" if per_party else self.codec.spec.carried_by[0]

    @property
    def sums_four_bits(self) -> bool:
        """Whether ``fourbit`` encodes the ranks' sums, which can do without error feedback."""
        return is_four_bits(self.codec) and self.carrier == "sharded" and self.secure is None

    @property
    def keeps(self) -> bool | None:
        """Whether error feedback is in use; None for a codec of the user's, which has to be asked."""
        if self.own_elements:
            return False
        if self.error_feedback.enabled is not None:
            return self.error_feedback.enabled
        return None if isinstance(self.codec, CustomCodec) else self.codec.spec.needs_feedback
