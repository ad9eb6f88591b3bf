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


class CustomTransform(Custom):
    """A class with ``per_party`` and ``aggregate``, as ``hpc_fl.exchange.Transform`` describes."""


if TYPE_CHECKING:
    Transform = Named
else:
    Transform = one_of("clip", ClipSection, AdaptiveClipSection, NoiseSection, CustomTransform)


class ErrorFeedbackSection(Section):
    """Error feedback: the part of an update that compression drops is added to the party's next update."""

    enabled: bool | None = None
    """Null turns it on for ``topk``, ``randomk`` (unless ``unbiased``), ``threshold``, ``onebit``,
    ``ternary``, ``lowrank``, ``chain``, ``chunks``, ``qtopk``, ``fourbit``, ``qsgd`` with nearest or adaptive
    rounding, and codecs of your own that are not ``unbiased``. Setting another key of this section also turns
    it on.
    """
    decay: Share = 1.0
    """Fraction of the residual that is added to the next update."""
    momentum: Fraction = 0.0
    """Momentum correction (Deep Gradient Compression): each party accumulates momentum over its rounds before
    encoding. Do not use server momentum as well.
    """
    masking: bool = False
    """Momentum factor masking: clear the momentum of the elements that were sent.

    It needs ``momentum`` and a sparsifying codec.
    """
    local: bool = False
    """Keep unsent changes in the party's own model instead of a residual.

    All parties adopt an element once any party sends it. Excludes the other options.
    """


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
    """The float32 allreduce."""

    algorithm: Literal["auto", "mpi", "ring", "doubling", "twolevel"] = "auto"
    """``mpi`` is the MPI library's own, ``ring`` sends segments around a ring, ``doubling`` is recursive
    doubling, and ``twolevel`` uses shared memory inside a node. ``auto`` measures which is fastest, or uses
    Horovod's under ``comm.transport: horovod``. After a change of the network, delete the measurements in
    ``~/.cache/hpc_fl/allreduce.json``.
    """


class SparseSection(Section):
    """The sparse allreduce."""

    scheme: Literal["auto", "exact", "gather", "doubling", "split", "regions", "bounded"] = "auto"
    """``exact`` takes the cheapest of ``gather``, ``doubling`` and ``split``, which all give the exact sum.

    With ``regions`` and ``bounded``, the result has about one and six times as many elements as one rank
    selects, for any number of ranks. ``auto`` means ``exact``, but with two levels ``bounded`` once the exact
    sum could exceed a quarter of a dense ring's bytes.
    """
    global_k: bool = False
    """Global top-k: keep only as many elements of the sum as the largest selection of any rank.

    The other elements return to their senders' residuals.
    """
    refresh: Count = 32
    """Rounds for which ``regions`` uses the same bounds and threshold."""


class _Rectangle(Named):
    rows: Count | None = None
    """Number of rows. Null makes the grid as square as possible."""


class _Regular(Named):
    degree: Count = 4
    """Neighbours per party."""


class BaseGraphSection(Named):
    """Base-(k+1) graph: any number of parties reaches the exact mean in a few rounds."""

    name: Literal["base"] = "base"
    degree: Count = 1
    """Largest number of neighbours per round. A higher degree needs fewer rounds."""


class ErdosRenyi(Named):
    """Erdős–Rényi graph: every edge has the same probability.

    It is drawn from the run's seed until it is connected.
    """

    name: Literal["erdos_renyi"] = "erdos_renyi"
    p: Share | None = None
    """Edge probability. Null means 2 ln n / n."""


class SmallWorld(Named):
    """Watts–Strogatz small-world graph: a ring with rewired edges, drawn once from the run's seed."""

    name: Literal["small_world"] = "small_world"
    degree: Count = 4
    """Neighbours per party."""
    p: Share = 0.1
    """Probability of rewiring an edge."""


class Hierarchical(Named):
    """Average within each group, then mix the groups' means."""

    name: Literal["hierarchical"] = "hierarchical"
    group: Literal["machine", "rank"] = "machine"
    """A group is the parties of one machine, or of one rank."""
    between: Literal["ring", "complete", "exponential", "one_peer_exponential"] = "exponential"
    """Topology of the groups."""


class FromFile(Named):
    """A file with a matrix, a list of edges, or a graph that networkx has written."""

    name: Literal["file"] = "file"
    path: Path
    """The file, relative to the working directory."""
    directed: bool | None = None
    """Whether an edge goes only from its first node to its second.

    Null takes an edge that is listed once as undirected, unless the file is a valid directed graph as it
    stands.
    """


class CustomTopology(Custom):
    """A function that takes the number of parties, and returns a ``hpc_fl.gossip.topology.Topology``."""


if TYPE_CHECKING:
    Topology = Named
else:
    Topology = one_of(
        "exponential",
        Named.plain("ring", "Each party mixes with its two neighbours in a ring."),
        Named.plain("directed_ring", "Each party sends to the next party in a ring."),
        Named.plain("star", "Every party mixes with party 0."),
        Named.plain("complete", "Every party mixes with every other party."),
        Named.plain(
            "hypercube",
            "Neighbours are the parties whose ids differ in one bit. The number of parties must be a power "
            "of two.",
        ),
        Named.plain("exponential", "Neighbours are the parties at distances 1, 2, 4, ..., in every round."),
        Named.plain(
            "one_peer_exponential", "One neighbour per round, at distance 1, then 2, then 4, and so on."
        ),
        Named.plain(
            "one_peer_hypercube",
            "One hypercube neighbour per round. The number of parties must be a power of two.",
        ),
        BaseGraphSection,
        Named.plain("random_matching", "Random pairs in each round, drawn from the run's seed."),
        _Rectangle.plain("grid", "A two-dimensional grid."),
        _Rectangle.plain("torus", "A two-dimensional grid with wrap-around."),
        _Regular.plain("random_regular", "A random regular graph, drawn once from the run's seed."),
        ErdosRenyi,
        SmallWorld,
        _Regular.plain(
            "expander",
            "The one of 8 random regular graphs with the largest spectral gap, drawn once from the run's "
            "seed.",
        ),
        Hierarchical,
        FromFile,
        CustomTopology,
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
    """The settings of gossip over ``exchange.topology``."""

    method: Literal["auto", "dense", "direct", "choco", "lookahead", "squeeze", GossipRule] = "auto"
    """``dense`` sends uncompressed models, and ``direct`` encoded models.

    ``choco`` sends compressed differences from public copies (CHOCO-SGD), and ``lookahead`` also trains from
    the mixed copies. ``squeeze`` sends encoded models with error feedback (DeepSqueeze). ``auto`` takes
    ``dense`` for ``identity``, and ``direct`` for nearly lossless or unbiased codecs. Otherwise it chooses
    ``lookahead`` or ``choco`` by one of its rules. The other values force the rule of that name.
    """
    step: Share | Literal["codec"] | None = None
    """Consensus step size of ``choco`` (gamma), ``lookahead`` and ``squeeze`` (eta).

    With ``method: auto``, it selects ``choco``. Null derives it from the codec and the topology, and
    ``codec`` from the codec alone.
    """
    weights: Literal["auto", "metropolis", "uniform"] = "auto"
    """Mixing weights.

    ``auto`` takes the topology's own if it has any, uniform ones on regular directed graphs, and otherwise
    Metropolis-Hastings. ``sgp`` uses push-sum weights.
    """
    radius: Positive | None = None
    """Clipped gossip, against Byzantine parties: a neighbour moves a party by at most this distance times its
    weight. Null means no clipping.
    """


class ExchangeSection(Section):
    """The settings for compressing, sending and aggregating updates."""

    transforms: tuple[Transform, ...] = ()
    """Transforms (clipping, noise) that are applied in this order to each party's update before it is
    encoded.
    """
    aggregator: Aggregator = Mean()
    """Aggregation rule: the mean, or a Byzantine-robust rule.

    Every robust rule needs each party's update on every rank: 4 bytes per element and party, and
    ``exchange.collective`` ``auto`` or ``allgather``.
    """
    codec: Codec = SECTIONS["identity"]()
    """Compression of updates (sparsification, quantisation, low rank)."""
    exact: tuple[str, ...] | None = None
    """Name patterns of the parameters that bypass the codec, and are sent as float32.

    ``[]`` takes none. Null takes the tensors with fewer than 256 elements to which
    ``training.optimizer_groups`` gives a learning rate of their own. It takes none under ``signsgd`` or a
    ``chain`` that sends its signs, or with a setting that refuses this key.
    """
    error_feedback: Annotated[ErrorFeedbackSection, BeforeValidator(_expand_error_feedback)] = (
        ErrorFeedbackSection()
    )
    """Error feedback: add what compression dropped to the party's next update.

    ``true``, ``false`` or null can replace the section.
    """
    collective: Literal[
        "auto", "dense", "halves", "sharded", "sparse", "vote", "linear", "lowrank", "allgather"
    ] = "auto"
    """The collective that aggregates the payloads.

    ``auto`` takes the one that reduces the codec's payloads. If there is none, or if momentum or the
    aggregator needs each party's own update, it takes ``allgather``, which sends every party's payload to
    every rank.
    """
    dense: Dense = Dense()
    """The algorithm of ``collective: dense``, and of the rounds of ``warmup``."""
    sparse: SparseSection = SparseSection()
    """The algorithm of ``collective: sparse``."""
    levels: Annotated[int, Field(ge=1, le=2)] = 1
    """With 2, the ranks of a node sum their updates exactly, and only the nodes' sums are compressed.

    The result then depends on where the ranks run. It needs the collective ``sharded`` or ``sparse``.
    """
    warmup: Annotated[int, Field(ge=0)] = 0
    """Send uncompressed float32 for this many rounds before the codec is used.

    Not with ``dense`` or ``allgather``.
    """
    delay_compensation: Literal[False] | None = None
    """Under a coarse codec such as 1-bit or top-k, null corrects the server's momentum for the delay of error
    feedback. Under top-k and rotated 1-bit, the parties also start ahead. False does neither.
    """
    overlap: bool = False
    """Overlap communication with training: a round is exchanged while the next one trains, so updates are one
    round stale.
    """
    topology: Topology | None = None
    """Decentralised learning (gossip): each party keeps its own model and mixes it with its neighbours'.

    With null, there is one global model.
    """
    gossip: GossipSection = GossipSection()
    """Mixing weights, compression and clipping for gossip. It needs ``topology``."""
    secure: Secure | None = None
    """Secure aggregation: a rank sees only the sum of all updates. It needs the extra ``privacy``."""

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
