"""The machine file: measured, given or assumed speeds of links and kernels, stored as YAML."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Annotated, Final, Literal, Self

import yaml
from pydantic import Field

from hpc_fl.collectives.cluster_model import ClusterModel, Kernel
from hpc_fl.collectives.messages import Link
from hpc_fl.compression.specs import SPECS
from hpc_fl.config.load import make_section, read_yaml
from hpc_fl.config.section import Section
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.limits import Count
from hpc_fl.core.outputs import replace_durably
from hpc_fl.errors import ConfigError, HpcFlError

Source = Literal["measured", "given", "assumed"]


class Estimate(Section):
    """A value with its 90% interval, and its source."""

    value: Annotated[float, Field(ge=0)]
    low: Annotated[float, Field(ge=0)]
    high: Annotated[float, Field(ge=0)]
    source: Source = "measured"

    @classmethod
    def of(cls, value: float, source: Source) -> Self:
        """Build an estimate with a zero-width interval, for a given or assumed value."""
        return cls(value=value, low=value, high=value, source=source)

    @classmethod
    def joined(cls, several: Sequence[Estimate]) -> Self:
        """Return the mean of several estimates, with an interval that covers all of theirs."""
        value = fmean(estimate.value for estimate in several)
        low = min(estimate.low for estimate in several)
        high = max(estimate.high for estimate in several)
        return cls(value=value, low=low, high=high, source=several[0].source)


class LinkSpeed(Section):
    """A link's ``latency`` in seconds, and its ``bandwidth`` in bytes per second in each direction."""

    latency: Estimate
    bandwidth: Estimate

    @property
    def link(self) -> Link:
        return Link(self.latency.value, self.bandwidth.value)


class KernelSpeed(Section):
    """A codec's seconds per element on one core, to ``encode`` and to ``decode`` and accumulate."""

    encode: Estimate
    decode: Estimate

    @property
    def kernel(self) -> Kernel:
        return Kernel(self.encode.value, self.decode.value)


class Machine(Section):
    """The performance of one type of cluster node.

    Attributes:
        version: The version of the file format.
        about: Free-form notes on where and when the node was measured.
        places: The number of ranks that a node has cores for, or None for no limit.
        between: The link between two nodes.
        within: The link between two ranks on one node.
        kernels: The kernel speeds, by codec.
        step: The seconds of a party's local step, if known.
        step_of: The model and the settings for which ``step`` was measured. Files up to 0.10 lack them.
        message: The processor's seconds to send and to receive one message in Python.
        mask: Its seconds per element to generate and add one mask of secure aggregation.
        sends_from_gpus: Whether the probe's ranks had GPUs, and NCCL or a CUDA-aware MPI.
    """

    version: Literal[1] = 1
    about: dict[str, str] = Field(default_factory=dict)
    places: Count | None = None
    between: LinkSpeed
    within: LinkSpeed
    kernels: dict[str, KernelSpeed]
    step: Estimate | None = None
    step_of: dict[str, str] | None = None
    message: Estimate = Estimate.of(30e-6, "assumed")
    mask: Estimate = Estimate.of(1e-9, "assumed")
    sends_from_gpus: bool = False

    def world(self, ranks: int, nodes: int, levels: int = 1) -> ClusterModel:
        """Return the cost model of ``ranks`` ranks spread evenly over ``nodes`` of these nodes."""
        per_node = ceil_div(ranks, nodes)
        return ClusterModel(
            ranks,
            self.between.link,
            {name: speed.kernel for name, speed in self.kernels.items()},
            per_node=per_node,
            near=self.within.link,
            # The factor by which computing slows down if a node has more ranks than places.
            crowding=max(1.0, per_node / (self.places or per_node)),
            levels=levels,
            message=self.message.value,
        )

    def with_link(
        self, gbit: float | None, latency_us: float | None, step_seconds: float | None = None
    ) -> Self:
        """Return a copy with the inter-node bandwidth, latency or step time replaced, where not None."""
        given = {
            "bandwidth": None if gbit is None else Estimate.of(gbit * 1e9 / 8, "given"),
            "latency": None if latency_us is None else Estimate.of(latency_us * 1e-6, "given"),
        }
        link = self.between.model_copy(
            update={key: estimate for key, estimate in given.items() if estimate is not None}
        )
        step = self.step if step_seconds is None else Estimate.of(step_seconds, "given")
        return self.model_copy(update={"between": link, "step": step})

    def estimates(self) -> Iterator[tuple[str, Estimate, float, str]]:
        """Yield each estimate for display, as (name, estimate, scale factor, unit)."""
        for name, speed in (("between nodes", self.between), ("within a node", self.within)):
            yield f"{name}: latency", speed.latency, 1e6, "us"
            yield f"{name}: bandwidth", speed.bandwidth, 8e-9, "Gbit/s"
        for name, kernel in self.kernels.items():
            yield f"{name}: encode", kernel.encode, 1e9, "ns/element"
            yield f"{name}: decode", kernel.decode, 1e9, "ns/element"
        yield "a message in Python", self.message, 1e6, "us"
        yield "a mask of secure aggregation", self.mask, 1e9, "ns/element"
        if self.step is not None:
            yield "local step", self.step, 1e3, "ms"

    def dump(self) -> bytes:
        """Return the content of the machine file, which is YAML."""
        return yaml.safe_dump(self.model_dump(mode="json", exclude_none=True), sort_keys=False).encode()

    def save(self, path: Path) -> None:
        """Write the machine file as YAML, or raise :class:`HpcFlError`."""
        try:
            replace_durably(path, self.dump())
        except OSError as error:
            raise HpcFlError(f"{path}: cannot be written ({error.strerror})") from error

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read a machine file that :meth:`save` wrote, or raise :class:`ConfigError`."""
        try:
            return make_section(cls, read_yaml(path))
        except ConfigError as error:
            first = str(error).splitlines()[0].removeprefix(f"{path}: ")
            raise ConfigError(f"--machine: {path}: {first}; expected what hpc-fl probe wrote") from error


def average_machines(machines: Sequence[Machine]) -> Machine:
    """Average several probes of one machine, keeping only the kernels that all of them measured."""
    first = machines[0]

    def mean(speeds: Sequence[LinkSpeed | KernelSpeed]) -> LinkSpeed | KernelSpeed:
        """Average speeds of one type, field by field."""
        numbers = {key: [getattr(speed, key) for speed in speeds] for key in type(speeds[0]).model_fields}
        return type(speeds[0])(**{key: Estimate.joined(several) for key, several in numbers.items()})

    links = {key: mean([getattr(machine, key) for machine in machines]) for key in ("between", "within")}
    common_codecs = [name for name in first.kernels if all(name in machine.kernels for machine in machines)]
    kernels = {name: mean([machine.kernels[name] for machine in machines]) for name in common_codecs}
    return first.model_copy(update={**links, "kernels": kernels})


def _assumed_link(latency: float, bandwidth: float) -> LinkSpeed:
    return LinkSpeed(latency=Estimate.of(latency, "assumed"), bandwidth=Estimate.of(bandwidth, "assumed"))


_ASSUMED_KERNEL: Final = KernelSpeed(encode=Estimate.of(2e-9, "assumed"), decode=Estimate.of(1e-9, "assumed"))
ASSUMED: Final = Machine(
    between=_assumed_link(50e-6, 125e6),
    within=_assumed_link(2e-6, 5e9),
    kernels=dict.fromkeys(SPECS, _ASSUMED_KERNEL),
)
"""The defaults without a probe: TCP at 1 Gbit/s, and 2 ns to encode an element with any codec."""
