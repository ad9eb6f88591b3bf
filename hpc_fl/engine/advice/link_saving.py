"""Warns at the start of a run whose codec saves less than half of the bytes on a node's link.

The estimate excludes headers, and assumes that ranks select independently, so top-k often sends less.
Gossip, servers, and secure and robust aggregation are compared with their own uncompressed traffic.
``threshold`` gets no warning, because its size depends on the data.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Final

import torch

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import gate_of
from hpc_fl.compression import Codec
from hpc_fl.compression.four_bits import short_name
from hpc_fl.config import Config
from hpc_fl.config.load import apply_overrides
from hpc_fl.config.modes import Mode
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.addons import compression_addon
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.plan.collective import sparse_scheme, uses_feedback
from hpc_fl.engine.plan.components import build_codec
from hpc_fl.errors import ConfigError

_TWO_LEVELS: Final = "exchange.levels=2"
_ROUTES: Final = (_TWO_LEVELS, "exchange.collective=auto", "exchange.sparse.scheme=auto")
"""Settings that keep the codec, and are therefore tried first."""
_OTHER_CODECS: Final = (
    "exchange.codec=fourbit",
    "exchange.codec.ratio=0.1",
    "exchange.codec.ratio=0.01",
    "exchange.codec=onebit",
    "exchange.codec.ratio=0.001",
    "exchange.codec=bf16",  # On CPUs its ring saves half on nodes of any size.
)


def warn_of_full_link(context: RunContext) -> None:
    """Warn on rank 0 if the codec saves too little, and name better settings. Every rank must call this."""
    config = context.config
    model = context.model
    transport = context.transport
    if config.mode is Mode.VERTICAL:  # Its parties exchange activations instead of updates.
        return
    if transport.local_size == transport.size or not config.exchange.compresses:
        return

    node_sizes = {transport.local_size}
    if gate_of(transport) is None:  # Sites do not describe their machines to each other.
        node_sizes = set(allgather_integers(transport, transport.local_size)[:, 0].tolist())
    if not model.shared:
        return

    device = model.device if len(model.devices) == 1 else torch.device("cpu")
    link = replace(compression_addon.NodeLink.of(transport, device), per_node=max(node_sizes))
    text = _Estimate(context, link, equal_nodes=len(node_sizes) == 1).warning()
    if text and context.world.rank == 0:
        print_and_log(__name__, logging.WARNING, f"warning: {text}")


@dataclass(frozen=True)
class _Estimate:
    """The bytes on the fullest node's link, for the run's configuration and for variants of it."""

    context: RunContext
    link: compression_addon.NodeLink
    equal_nodes: bool

    def warning(self) -> str:
        """Return the warning, or "" if the codec saves enough or only the data decide what it saves."""
        config = self.context.config
        if not compression_addon.has_known_saving(self._codec(config)):
            return ""
        share = self._share(config)
        if share <= compression_addon.MOST_SHARE:
            return ""
        baseline = "a dense ring's" if self._replaces_ring(config) else "the uncompressed bytes"
        return (
            f"exchange.codec: {short_name(config.exchange.codec)} saves less than half of the bytes on a "
            f"node's link: with {self.link.per_node} of {self.link.ranks} ranks on a node, it sends up to "
            f"about {share:.0%} of {baseline}. {self._remedy()}"
        )

    def _remedy(self) -> str:
        """Return a sentence that names the first candidate settings which save enough."""
        for settings in self._candidates():
            try:
                share = self._share(apply_overrides(self.context.config.tree(), settings))
            except ConfigError:  # The run's other options rule these settings out.
                continue
            if share <= compression_addon.MOST_SHARE:
                caveat = " Its result then depends on where the ranks run." if _TWO_LEVELS in settings else ""
                return f"A run that starts with {' '.join(settings)} sends about {share:.0%}.{caveat}"
        return "Use a codec with smaller payloads, or none."

    def _candidates(self) -> Iterator[tuple[str, ...]]:
        """Yield settings that may help, from the smallest change to the largest."""
        allows_two_levels = (
            self.equal_nodes and not self.context.algorithm.paired and all(self.context.parties.placement)
        )
        routes = [route for route in _ROUTES if allows_two_levels or route != _TWO_LEVELS]
        # The empty change keeps the run's codec.
        codec_changes: list[tuple[str, ...]] = [(), *((setting,) for setting in _OTHER_CODECS)]
        for codec in codec_changes:
            for count in range(len(routes) + 1):
                yield from (codec + chosen for chosen in combinations(routes, count))

    def _codec(self, config: Config) -> Codec:
        segments = self.context.model.shared_segments
        return build_codec(config.exchange.codec, segments, config.seed, self.context.algorithm.own_codec)

    def _share(self, config: Config) -> float:
        """Return the link's bytes as a share of those that the run would send without a codec."""
        section = config.exchange
        codec = self._codec(config)
        n = self.context.model.shared
        if not self._replaces_ring(config):
            return codec.nbytes(n) / (4 * n)
        if section.carrier == "allgather":  # Each party has a payload of its own.
            return self.link.share(codec, n, "allgather") * config.expected_updates / self.link.ranks
        is_paired = bool(self.context.algorithm.paired)
        link = self.link.in_two_levels() if section.levels == 2 and self.equal_nodes else self.link
        return link.share(
            codec,
            n,
            "sharded" if is_paired and section.carrier == "halves" else section.carrier,
            sparse_scheme(section),
            feedback=is_paired or uses_feedback(section, codec),
            global_k=section.sparse.global_k,
        )

    @staticmethod
    def _replaces_ring(config: Config) -> bool:
        """Return whether the run could use a ring without its codec. Otherwise it keeps its route."""
        section = config.exchange
        needs_each_update = section.aggregator.name != "mean" or (
            config.attack is not None and section.carrier == "allgather"
        )
        return not (section.topology or section.secure or config.comm.servers or needs_each_update)
