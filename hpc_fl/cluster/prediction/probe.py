"""Measures a :class:`Machine` on the running ranks, in under two minutes."""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import MISSING, fields, replace
from typing import Final

import numpy as np
import torch

from hpc_fl.cluster.prediction.machine import ASSUMED, Estimate, KernelSpeed, LinkSpeed, Machine
from hpc_fl.cluster.prediction.round_clock import RoundClock
from hpc_fl.cluster.prediction.step import describe_step
from hpc_fl.collectives.cluster_model import ClusterModel
from hpc_fl.collectives.cost import CANDIDATES
from hpc_fl.collectives.factory import reduction
from hpc_fl.collectives.formulas import work_of
from hpc_fl.collectives.intranode import host_names
from hpc_fl.collectives.probe import bandwidths, kernels, latencies
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.runtime import available_cores
from hpc_fl.comm.staging import takes_device_memory
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import BF16, QSGD, Codec, OneBit, TopK
from hpc_fl.compression.four_bits import short_name
from hpc_fl.compression.registry import CODECS
from hpc_fl.compression.specs import SPECS
from hpc_fl.config import Config
from hpc_fl.config.codecs import SECTIONS
from hpc_fl.config.data import unset_division
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.core.versions import git_commit
from hpc_fl.engine.session.context import make_context

_REPEATS: Final = 7
_TIMES: Final = 4
_RATIO: Final = 0.01
_EXTRA_CODECS: Final[tuple[Codec, ...]] = tuple(
    SECTIONS[name]().make(CODECS, (1,))
    for name, spec in SPECS.items()
    if spec.collectives[0] not in ("dense", "lowrank")
    and all(candidate.codec != name for candidate in CANDIDATES)
    and all(option.default is not MISSING for option in fields(spec))
)
"""The codecs to measure beside the candidates of ``codec: auto``: those that need no option or shapes."""
_REDUCED_CODECS: Final = (BF16(), QSGD(4, rounding="nearest"), OneBit.rotated(), TopK(_RATIO), *_EXTRA_CODECS)
_ELEMENTS: Final = 1 << 21
"""The size of a timed reduction: 8 MB, which exceeds a core's private cache."""
_MAX_NETWORK_SECONDS: Final = 1.0
"""Reductions predicted to take longer are skipped, because kernels hardly matter on such slow links."""
_PARTIES: Final = 3
_STEPS: Final = 10
"""The number of parties (``_PARTIES``), and of steps of each, that are trained to time a local step."""
_DRAWS: Final = 200
"""The number of bootstrap samples."""


def estimate(samples: Sequence[float], *, best: Callable[[Sequence[float]], float] = min) -> Estimate:
    """Return the ``best`` of repeated measurements, with a 90% bootstrap interval (Efron, 1979).

    Taking the best sample filters out other load on the machine.
    """
    draws = np.random.default_rng(0).choice(np.asarray(samples), (_DRAWS, len(samples)))
    low, high = np.quantile([best(draw.tolist()) for draw in draws], (0.05, 0.95))
    return Estimate(value=best(samples), low=float(low), high=float(high))


def measure_machine(
    transport: Transport, config: Config | None = None, *, crowding: float | None = None
) -> Machine:
    """Measure the links and kernels of the ranks' nodes. Every rank must call this, and gets the same result.

    A link that the job lacks, within or between nodes, gets assumed values.

    Args:
        transport: The ranks to measure with.
        config: A configuration whose local step is measured too.
        crowding: The oversubscription of the cores, for virtual hosts that share them. Detected by default.
    """
    hosts = host_names(transport)
    links = measure_links(transport)
    per_node = max(map(hosts.count, hosts))
    between = links.between
    within = links.within
    crowding = max(1.0, per_node / (links.places or per_node)) if crowding is None else crowding
    world = ClusterModel(
        transport.size,
        between.link if len(set(hosts)) > 1 else within.link,
        {},
        per_node=per_node,
        near=within.link,
        crowding=crowding,
    )

    about = {
        "measured": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        "ranks": f"{transport.size} on {len(set(hosts))} nodes, {transport.name}",
        "commit": git_commit() or "unknown",
    }
    speeds = _speeds(transport, world)
    step, step_of = (None, None) if config is None else measure_step(transport, config, crowding)
    sends_from_gpus = all(
        allgather_json(transport, torch.cuda.is_available() and takes_device_memory(transport))
    )
    measured = {"kernels": speeds, "step": step, "step_of": step_of, "sends_from_gpus": sends_from_gpus}
    return links.model_copy(update={"about": about, **measured})


def measure_links(transport: Transport) -> Machine:
    """Return :func:`measure_machine` without the kernels, which take most of its time (collective)."""
    hosts = host_names(transport)
    # `near` has the ranks of this host, and `far` those with the same local rank on all hosts. Only the
    # hosts' first ranks time the link between nodes.
    with closing(transport.split(hosts.index(hosts[transport.rank]))) as near:
        within = _link(transport, near, ASSUMED.within)
        with closing(transport.split(near.rank)) as far:
            between = _link(transport, far if near.rank == 0 else None, ASSUMED.between)
    return Machine(places=_places(transport, hosts), between=between, within=within, kernels={})


def _places(transport: Transport, hosts: Sequence[str]) -> int:
    """Return how many ranks with this rank's thread count fit on the cores of the smallest node."""
    affinities = list(map(set, allgather_json(transport, sorted(os.sched_getaffinity(0)))))
    if all(cpus == affinities[0] for cpus in affinities):
        cores = available_cores()
    else:  # ranks have cores of their own
        cores = min(
            len(set().union(*(cpus for cpus, host in zip(affinities, hosts, strict=True) if host == node)))
            for node in set(hosts)
        )
    return max(1, cores // torch.get_num_threads())


def _link(transport: Transport, group: Transport | None, default: LinkSpeed) -> LinkSpeed:
    """Measure the slowest link within any ``group``, or return ``default``. Every rank must call this."""
    samples = np.zeros((2, _REPEATS))  # Row 0 holds latencies, and row 1 seconds per byte.
    if group is not None and group.size > 1:
        samples[0] = latencies(group, _REPEATS)
        samples[1] = 1 / np.array(bandwidths(group, _REPEATS))
    transport.allreduce(samples, "max")
    if not samples.any():
        return default
    speeds = (1 / samples[1]).tolist()
    return LinkSpeed(latency=estimate(samples[0].tolist()), bandwidth=estimate(speeds, best=max))


def _speeds(transport: Transport, world: ClusterModel) -> dict[str, KernelSpeed]:
    """Measure each codec's kernel speed on one core, scaled to its speed inside a whole reduction."""
    timings = [kernels(transport, _EXTRA_CODECS) for _ in range(_TIMES)]
    speeds = {
        name: KernelSpeed(
            encode=estimate([timing[name].encode / world.crowding for timing in timings]),
            decode=estimate([timing[name].decode / world.crowding for timing in timings]),
        )
        for name in timings[0]
    }

    # Scale the speeds by the slowdown that a whole reduction shows against the cost model.
    measured_world = replace(world, kernels={name: speed.kernel for name, speed in speeds.items()})
    for codec in _REDUCED_CODECS:
        if slowdown := _slowdown_in_reduction(transport, measured_world, codec):
            alone = speeds[short_name(codec)]
            encode = _product(alone.encode, slowdown)
            decode = _product(alone.decode, slowdown)
            speeds[short_name(codec)] = KernelSpeed(encode=encode, decode=decode)
    return speeds


def _slowdown_in_reduction(transport: Transport, world: ClusterModel, codec: Codec) -> Estimate | None:
    """Return how much slower the kernels run in a reduction than alone, or None if that is not measurable.

    A reduction also checks for NaN, updates residuals and touches uncached memory. Its time in the transport
    is measured and excluded: a slow link's deviation from the model can be many times the kernels' time.
    """
    work = work_of(world, codec, _ELEMENTS)
    if transport.size == 1 or world.network(work) > _MAX_NETWORK_SECONDS:
        return None
    source = torch.randn(
        _ELEMENTS, dtype=torch.float32, generator=torch.Generator().manual_seed(transport.rank)
    )
    clock = RoundClock()
    spans = Spans()
    clock.watch(spans, [])
    reducer = reduction(clock.timed(transport), codec)
    computing = list[float]()
    for _ in range(1 + _TIMES):  # the first call does not count
        buffer = source.clone()
        transport.barrier()
        with spans("communicate"):
            reducer.allreduce(buffer)
        encoding = clock.read()[0]  # The clock gives (seconds of encoding, seconds in the transport).
        spans.take()  # resets the spans for the next call
        computing.append(max_over_ranks(transport, encoding))
    reducer.close()
    return estimate([max(1.0, seconds / (world.crowding * work.computing)) for seconds in computing[1:]])


def _product(alone: Estimate, slower: Estimate) -> Estimate:
    return Estimate(
        value=alone.value * slower.value, low=alone.low * slower.low, high=alone.high * slower.high
    )


def measure_step(transport: Transport, config: Config, crowding: float) -> tuple[Estimate, dict[str, str]]:
    """Return the seconds of a local step, corrected for oversubscribed cores, and the step's description."""
    training = config.training.model_copy(update={"steps": min(_STEPS, config.training.steps or _STEPS)})
    shortened = config.model_copy(update={"training": training})
    context = make_context(shortened, transport, Spans(), unset=unset_division(config))
    parties = context.parties.store.party_ids[:_PARTIES]
    received = context.model.values.clone()
    gpus = [device for device in context.model.devices if device.type == "cuda"]
    step_seconds: list[float] = []
    for _ in range(1 + _TIMES):  # The first pass is a warm-up, and does not count.
        start = time.perf_counter()
        steps = sum(int(trained.steps.sum()) for trained in context.executor.train(parties, received, 0))
        for gpu in gpus:  # local steps only queue their work
            torch.cuda.synchronize(gpu)
        step_seconds.append(
            max_over_ranks(transport, (time.perf_counter() - start) / max(1, steps) if parties else 0.0)
        )
    step_of = describe_step(
        config, context.model.module, context.parties.dataset.train, context.parties.sizes
    )
    return estimate([seconds / crowding for seconds in step_seconds[1:]]), step_of
