"""Data, model, algorithm and topology: configuration -> objects."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from inspect import signature
from math import prod
from pathlib import Path
from pkgutil import resolve_name
from threading import Lock
from types import ModuleType
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from hpc_fl import data, models, strategies, topology
from hpc_fl.collectives.agreement import compare
from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.section import Custom, Named
from hpc_fl.config.strategies import DECENTRALISED
from hpc_fl.counter import key
from hpc_fl.data.source import Int64Array
from hpc_fl.errors import ConfigError, ModelError, TopologyError
from hpc_fl.flat import FlatModel, personal_names
from hpc_fl.gossip import Placement
from hpc_fl.models import hidden_matrices
from hpc_fl.models.checks import Trial, try_out
from hpc_fl.models.deferred import build_deferred, materialize
from hpc_fl.slots import Share, as_bytes, named_tensors
from hpc_fl.training.cohort import Clustered, Cohort, Drawn, Listed, Poisson
from hpc_fl.training.measure import read_samples
from hpc_fl.training.seeding import Stream

COHORTS: Final[dict[str, Callable[[Any, Config, Any], Cohort]]] = {
    **dict.fromkeys(
        ("all", "lazy", "ornstein_uhlenbeck"), lambda _, config, __: Listed([range(config.parties)])
    ),
    "uniform": lambda section, config, _: Drawn(config.parties, section.size, config.seed),
    "poisson": lambda section, config, _: Poisson(config.parties, section.rate, config.seed),
    "weighted": lambda section, config, sizes: Drawn(config.parties, section.size, config.seed, sizes),
    "clustered": lambda section, config, sizes: Clustered(section.size, config.seed, sizes),
    "power_of_choice": lambda section, config, sizes: Drawn(
        config.parties, section.candidates, config.seed, sizes
    ),
    "norm": lambda section, config, _: Drawn(
        config.parties, section.candidates or config.parties, config.seed
    ),
    "fixed": lambda section, _, __: Listed(section.rounds),
}
CASTS: Final[dict[str | None, Callable[[nn.Module], nn.Module]]] = {
    None: lambda module: module,
    "float32": nn.Module.float,
    "bfloat16": nn.Module.bfloat16,
    "float16": nn.Module.half,
}
"""By ``training.dtype``; all leave complex and integer tensors as they are."""

_TOLD: Final = ("round_", "columns")
"""The number of rounds that are done; the features of each party, where each has its own."""
_ONE_AT_A_TIME: Final = Lock()
"""Ranks that are threads share torch's random numbers."""


def find(name: str, key_path: str) -> Callable[..., Any]:
    """The user's ``package.module:function``, looked up from the working directory too. Raises
    :class:`ConfigError`.
    """
    if "" not in sys.path and str(Path.cwd()) not in sys.path:
        sys.path.insert(0, str(Path.cwd()))
    try:
        found = resolve_name(name)
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"{key_path}: {name!r} cannot be loaded: {error}") from error
    if not callable(found):
        raise ConfigError(f"{key_path}: {name!r} is a {type(found).__name__}, expected a function")
    return found  # type: ignore[no-any-return]


def takes(function: Callable[..., Any], name: str) -> bool:
    """Whether a user's function has this argument, by which it wants to know something of the run."""
    try:
        return name in signature(function).parameters
    except ValueError:  # one written in C
        return False


def component(section: Named, key_path: str, home: ModuleType | None = None, **run: Any) -> partial[Any]:
    """What makes the component that the section names, with its options: the user's own code, the section's
    class, or the function of that name in ``home``. ``run``: what else some of ours want to know of a run,
    and of it a user's function what is in ``_TOLD``.
    """
    if isinstance(section, Custom):
        own = find(section.name, f"{key_path}.name")
        told = {name: run[name] for name in _TOLD if name in run and takes(own, name)}
        return partial(own, **told | section.args)
    made_by = resolve_name(f"hpc_fl.{section.made_by}") if section.made_by else getattr(home, section.name)
    known = signature(made_by).parameters
    return partial(made_by, **{name: run[name] for name in run.keys() & known.keys()} | section.options())


def read_data(config: Config, round_: int = 0) -> data.Dataset | data.LocalData:
    """The configured data, as this rank finds them then; rows are read when they are asked for."""
    made = component(
        config.data, "data", data, seed=config.seed, round_=round_, grows=bool(config.data.online)
    )
    return data.function(made.func, made.keywords)


def no_rows(dataset: data.Dataset) -> tuple[data.source.Array, data.source.Array]:
    """x and y of no sample, (0, *shape) and (0, *target): their dtypes, and the shape of one sample."""
    return dataset.train.rows(np.empty(0, np.int64))


def make_dataset(config: Config) -> data.Dataset:
    """The configured data as one data set, to be divided over parties."""
    return data.as_dataset(read_data(config))


@dataclass(frozen=True)
class BuiltModule:
    """A seeded module that has passed a trial forward pass.

    Attributes:
        module: The module.
        trial: The results of the trial.
        matrices: The names of the hidden matrices, if Muon is to update them.
        shared_shapes: The shapes of the parameters that parties exchange.
        fallback: Why a module that was to be deferred was built in host memory instead, or None.
    """

    module: nn.Module
    trial: Trial
    matrices: frozenset[str]
    shared_shapes: tuple[tuple[int, ...], ...]
    fallback: str | None

    def flatten(self, config: Config, share: Share | None = None) -> FlatModel:
        """Lay out the module, or this rank's ``share`` of it, in a flat buffer."""
        section, personal = config.training, personal_of(config)
        cast = None if section.autocast is None else getattr(torch, section.autocast)
        changing = self.trial.changing
        return FlatModel(self.module, section.buffers, changing, share, personal, cast, self.matrices)


def make_model(
    config: Config,
    dataset: data.Dataset,
    transport: Transport,
    device: torch.device,
    user: Callable[[], nn.Module] | None,
) -> tuple[FlatModel, Trial]:
    """Build the whole model on ``device`` with rank 0's initial values. Every rank must call this.

    Args:
        config: The run's configuration.
        dataset: The data, which give the input shape and the number of classes.
        transport: The ranks that start from the same values.
        device: The device of the model.
        user: A model factory to use instead of ``config.model``.

    Returns:
        The flat model, and the results of a trial forward pass with two samples.

    Raises:
        ModelError: If the module cannot take the data.
    """
    built = make_module(config, dataset, device, user)
    return flatten_whole(config, built, transport), built.trial


def make_module(
    config: Config,
    dataset: data.Dataset,
    device: torch.device,
    user: Callable[[], nn.Module] | None,
    *,
    deferred: bool = False,
) -> BuiltModule:
    """Build and check this rank's module; if ``deferred``, its parameters take no memory until placed."""
    if isinstance(user, nn.Module):
        raise ModelError(
            f"model: got a {type(user).__name__} itself; expected a function that makes one, for "
            "every rank to call: model=lambda: MyModel(...)"
        )
    with _ONE_AT_A_TIME:
        torch.manual_seed(key(config.seed, Stream.MODEL))
        factory, dtype = partial(_call_factory, config, dataset, user), config.training.dtype
        if deferred:
            module, fallback = build_deferred(factory, device, dtype and getattr(torch, dtype))
        else:
            module, fallback = CASTS[dtype](factory().to(device)), None
        x = read_samples(dataset.train, np.arange(2) % len(dataset.train), device)[0]
        trial = try_out(module, x)
        matrices = frozenset[str]() if config.training.rest is None else _hidden(config, module, x)
    if config.training.rest is not None and not matrices:
        raise ModelError(
            f"training.optimizer: {config.training.optimizer.name} moves hidden matrices, and the model has "
            "none between its inputs and its last layer; expected another, AdamW say"
        )
    patterns = personal_of(config)
    personal = personal_names(patterns, module)
    trained = {name: tuple(p.shape) for name, p in module.named_parameters() if p.requires_grad}
    shapes = tuple(shape for name, shape in trained.items() if name not in personal)
    if not trained:
        raise ModelError("the model has no trainable parameter: give it at least one with requires_grad=True")
    if not shapes and patterns == config.training.personal:
        raise ModelError(
            f"training.personal: {list(config.training.personal)} matches every parameter, and parties would "
            "learn nothing from each other; expected patterns of some"
        )
    return BuiltModule(module, trial, matrices, shapes, fallback)


def flatten_whole(config: Config, built: BuiltModule, transport: Transport) -> FlatModel:
    """Flatten a module on one device and give it rank 0's values. Every rank must call this."""
    flat = built.flatten(config)
    tensors = [flat.values, *flat.frozen().values()]
    for tensor, value in zip(tensors, _values_of_rank_zero(tensors, transport), strict=True):
        if value is not tensor and tensor is flat.values:
            tensor.copy_(value)
        elif value is not tensor:
            tensor.data = value.to(tensor.device)
    flat.keep_constants()
    flat.publish()
    return flat


def initial_values(module: nn.Module, transport: Transport) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield rank 0's parameters and buffers by name, one at a time. Every rank must exhaust the iterator."""
    tensors = named_tensors(module)
    return zip(tensors, _values_of_rank_zero(list(tensors.values()), transport), strict=True)


def _values_of_rank_zero(tensors: Sequence[torch.Tensor], transport: Transport) -> Iterator[torch.Tensor]:
    """Yield rank 0's value of each tensor. One that all ranks have, as in a pretrained model, is not sent."""
    if transport.size == 1:
        yield from tensors
        return
    digests = [sha256(as_bytes(materialize(one)).cpu().numpy().data).digest() for one in tensors]
    notes = compare(transport, {"tensors of the model": len(tensors)}, note=b"".join(digests)).notes
    for place, (tensor, digest) in enumerate(zip(tensors, digests, strict=True)):
        if all(note[32 * place :][:32] == digest for note in notes):
            yield tensor
            continue
        received = as_bytes(materialize(tensor)).cpu()
        transport.broadcast(received)
        yield received.view(tensor.dtype).view(tensor.shape) if transport.rank else tensor


def _hidden(config: Config, module: nn.Module, x: torch.Tensor) -> frozenset[str]:
    """What Muon moves: of a model of matrices alone all, unless an optimiser for the rest is named."""
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
    alone = config.training.optimizer_rest is None and all(p.dim() == 2 for p in trained.values())
    return frozenset(trained) if alone else hidden_matrices(module, x)


def _call_factory(config: Config, dataset: data.Dataset, user: Callable[[], nn.Module] | None) -> nn.Module:
    if user is not None:
        module = user()
    elif isinstance(config.model, Custom):
        make = component(config.model, "model", columns=dataset.columns)
        try:
            signature(make).bind()
        except TypeError as error:
            raise ConfigError(
                f"model: {config.model.name} cannot be called ({error}): it gets no arguments "
                "but those of model.args, and has to know itself what samples and classes there are"
            ) from error
        module = make()
    else:
        outputs = dataset.classes or prod(no_rows(dataset)[1].shape[1:])
        make = component(config.model, "model", models, columns=dataset.columns)
        module = make(dataset.train.shape, outputs)
    if not isinstance(module, nn.Module):
        raise ModelError(
            f"the model function returned a {type(module).__name__}, expected a torch.nn.Module: does it end "
            "with return?"
        )
    return module


def make_strategy(config: Config) -> strategies.Strategy:
    """The configured algorithm. Raises :class:`ConfigError` where the user's own is another thing."""
    optimizer = config.training.optimizer.name
    strategy: strategies.Strategy = component(config.strategy, "strategy", optimizer=optimizer)()
    _require(strategy, strategies.Strategy, config.strategy, "exchange.topology, which it is for")
    return strategy


def personal_of(config: Config) -> tuple[str, ...]:
    """Patterns of the parameters of which each party keeps its own."""
    of_strategy = () if config.exchange.topology is not None else make_strategy(config).personal
    return of_strategy or config.training.personal


def make_decentralised(config: Config) -> strategies.Decentralised:
    """The same for parties that keep models of their own."""
    if config.strategy.name not in DECENTRALISED and not isinstance(config.strategy, Custom):
        return strategies.DPSGD()  # the configuration admits fedavg as it is only
    strategy: strategies.Decentralised = component(config.strategy, "strategy")()
    _require(strategy, strategies.Decentralised, config.strategy, "no exchange.topology")
    return strategy


def _require(strategy: object, kind: type, section: Named, instead: str) -> None:
    if isinstance(section, Custom) and not isinstance(strategy, kind):
        other = isinstance(strategy, strategies.Strategy | strategies.Decentralised)
        raise ConfigError(
            f"strategy.name: {section.name} makes a {type(strategy).__name__}; expected "
            + (instead if other else f"a subclass of hpc_fl.strategies.{kind.__name__}")
        )


def make_cohort(config: Config, sizes: Int64Array) -> Cohort:
    """The configured rule for the parties of a round; ``sizes``: samples of every party."""
    return COHORTS[config.cohort.name](config.cohort, config, sizes)


def pick_device(name: str, local_rank: int) -> torch.device:
    """The device of this rank: "auto" takes GPU local_rank modulo the number of GPUs, or the CPU. Raises
    :class:`ConfigError`.
    """
    gpus = torch.cuda.device_count()
    if name == "cpu" or (name == "auto" and not gpus):
        return torch.device("cpu")
    if not gpus:
        raise ConfigError(
            f"device: got {name!r}, but torch finds no GPU; expected cpu or auto (see hpc-fl doctor)"
        )
    device = torch.device(name if ":" in name else f"cuda:{local_rank % gpus}")
    if device.index >= gpus:
        raise ConfigError(f"device: got {name!r}, but there are {gpus} GPUs, numbered from 0")
    torch.cuda.set_device(device)
    return device


def make_schedule(config: Config, transport: Transport, placement: Placement) -> topology.Schedule | None:
    """The mixing matrices of all rounds, over the parties; None where all parties agree on one model. Every
    rank must call it. Raises :class:`ConfigError` for a topology that cannot serve.
    """
    if config.exchange.topology is None:
        return None
    strategy = make_decentralised(config)
    try:
        found = _topology(config.exchange.topology, config, transport, placement)
        if found.size != config.parties:
            raise TopologyError(f"{found.name} has {found.size} nodes, parties are {config.parties}")
        weights = config.exchange.gossip.weights
        rule = None if weights == "auto" else getattr(topology, weights)
        schedule = strategies.schedule_of(strategy, found, rule)
        if strategy.pairwise and (schedule.directed or not schedule.static):
            raise TopologyError(f"{found.name}: strategy adpsgd needs an undirected one that does not change")
        return schedule
    except TopologyError as error:
        raise ConfigError(f"exchange.topology: {error}") from error


def _topology(
    section: Named, config: Config, transport: Transport, placement: Placement
) -> topology.Topology:
    options = section.options()
    if "path" in options:
        return topology.from_file(options["path"])
    if "group" in options:
        groups = GROUPS[options["group"]](transport, placement)
        between = getattr(topology, options["between"])
        return topology.hierarchical([group for group in groups if group], between)
    make = component(section, "exchange.topology", topology, seed=config.seed)
    made: topology.Topology = make(config.parties)
    return made


def _by_machine(transport: Transport, placement: Placement) -> list[list[int]]:
    names = host_names(transport)
    found: dict[str, list[int]] = {name: [] for name in names}
    for name, parties in zip(names, placement, strict=True):
        found[name] += parties
    return list(found.values())


GROUPS: Final[dict[str, Callable[[Transport, Placement], Sequence[Sequence[int]]]]] = {
    "machine": _by_machine,
    "rank": lambda _, placement: placement,
}
"""The parties that average first, in a hierarchical topology. Every rank must call it."""
