"""The codec, the strategy and the graph of a federation, with the defaults that ``train`` gives them."""

from pkgutil import resolve_name
from typing import Final, TypeAlias

from hpc_fl import strategies
from hpc_fl.compression import Codec, Identity
from hpc_fl.compression.registry import NAMES, named_codec, with_sign_blocks
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.gossip import topology as graphs
from hpc_fl.strategies.specs import SPECS

AnyStrategy: TypeAlias = strategies.Strategy | strategies.Decentralised
_GRAPHS: Final = (
    "ring", "directed_ring", "star", "complete", "hypercube", "exponential", "one_peer_exponential",
    "one_peer_hypercube", "base", "random_matching", "grid", "torus", "random_regular", "erdos_renyi",
    "small_world", "expander",
)  # fmt: skip


def codec_of(given: Codec | str | None, *, gossips: bool) -> Codec | None:
    """Return the codec for an object or a name, or None for float32."""
    # Each rank later puts in the shapes of its shard.
    given = named_codec(given, gossips=gossips)
    if given is None or type(given) is Identity:
        return None
    if not isinstance(given, Codec):
        raise CodecError(f"codec: got {given!r}, expected a codec or one of {', '.join(NAMES)}")
    if gossips and not given.mixed_by:
        raise CodecError(f'codec: {given.name} cannot gossip. Use "onebit" or "topk", or no topology.')
    return with_sign_blocks(given)


def strategy_of(given: AnyStrategy | str | None, *, gossips: bool) -> AnyStrategy:
    """Return the strategy for an object or a name. The default is the first that suits a script's loop."""
    # The strategies by name that need nothing from the local loop but the trained model.
    table: dict[str, type[AnyStrategy]] = {
        name: resolve_name(f"{strategies.__name__}.{spec.made_by}")
        for name, spec in SPECS.items()
        if spec.family == ("gossip" if gossips else "averaging")
        and spec.any_local_steps
        and not (spec.keeps_optimizer or spec.pairwise)
    }
    if not gossips:
        table = {name: kind for name, kind in table.items() if _only_steps(kind)}

    if given is None or (isinstance(given, str) and given in table):
        default_name = next(iter(table))
        return table[given or default_name]()
    if isinstance(given, str) or type(given) not in table.values() or getattr(given, "overlap", False):
        raise ConfigError(
            f"strategy: got {given!r} {'with' if gossips else 'without'} a topology, expected one of "
            f"{', '.join(table)}. The others change the local loop or what is sent, so they need "
            "hpc_fl.train."
        )
    return given


def _only_steps(kind: type[AnyStrategy]) -> bool:
    """Return whether a strategy sends the plain update and applies it by ``step``, as a script does."""
    base = strategies.Strategy
    return all(getattr(kind, name) == getattr(base, name) for name in ("report", "travels", "apply"))


def topology_of(given: graphs.Topology | str, parties: int) -> graphs.Topology:
    """Return the graph for an object or a name."""
    graph = getattr(graphs, given)(parties) if isinstance(given, str) and given in _GRAPHS else given
    if not isinstance(graph, graphs.Topology):
        raise ConfigError(f"topology: got {given!r}, expected a Topology or one of {', '.join(_GRAPHS)}")
    if graph.size != parties:
        raise ConfigError(f"topology: {graph.name} has {graph.size} nodes, but there are {parties} parties")
    return graph
