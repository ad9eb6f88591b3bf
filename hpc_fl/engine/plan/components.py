"""Constructs the strategy and the codec that a configuration names, before the data are read."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any, Final, Protocol, cast

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity
from hpc_fl.config import Config
from hpc_fl.config.codecs import CodecSection
from hpc_fl.config.functions import import_function
from hpc_fl.config.section import Custom, Named
from hpc_fl.config.training import Training
from hpc_fl.core.flat import Segment
from hpc_fl.core.signatures import signature
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.addons import compression_addon
from hpc_fl.engine.addons.loader import load_built_in
from hpc_fl.engine.callbacks.base import PartyPlacement
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.strategies import Decentralised, DiLoCo, Strategy
from hpc_fl.strategies.delay import momentum_of
from hpc_fl.training.optim import OptimizerSpec

_RUN_ARGUMENTS: Final = ("round_", "columns", "run_config")
"""What a user's function may ask for: the finished rounds, each party's columns, and the configuration."""


class PlacesParties(Protocol):
    """The hook of a feature that is needed while the data are divided."""

    def place_parties(
        self,
        config: Config,
        placement: PartyPlacement,
        loads: Int64Array,
        names: Sequence[str],
        transport: Transport,
        *,
        resumed: bool,
    ) -> PartyPlacement: ...


@dataclass(frozen=True)
class Components:
    """The instances from which the set-up reads properties. The rounds get their own, which may keep state.

    Attributes:
        strategy: The server's strategy; see :func:`make_strategy`.
        own_codec: The user's codec, or None for a built-in one.
        personal: The name patterns of the personal parameters, which each party keeps for itself.
        features: The run's features, which may rearrange the parties.
    """

    strategy: Strategy
    own_codec: Codec | None
    personal: tuple[str, ...]
    features: Sequence[PlacesParties]

    @property
    def streams(self) -> bool:
        """Whether the strategy streams fragments. The configuration cannot know that of a user's DiLoCo."""
        outer = cast(DiLoCo, self.strategy)
        return self.strategy.is_of_family("outer_optimizer") and bool(outer.fragments > 1 or outer.delay)

    @property
    def has_outer_momentum(self) -> bool:
        """Whether the strategy is DiLoCo or a subclass, with the momentum that a delay harms."""
        return self.strategy.is_of_family("outer_optimizer") and bool(momentum_of(self.strategy))


def make_components(config: Config, features: Sequence[PlacesParties] = ()) -> Components:
    """Construct the strategy and a user's codec, once each.

    Raises:
        ConfigError: If one of them cannot be constructed, or does not suit the kind of run.
    """
    own_codec = None
    if isinstance(config.exchange.codec, Custom):
        with _as_config_error():
            own_codec = component(config.exchange.codec, "exchange.codec")()
    strategy = make_strategy(config)
    return Components(strategy, own_codec, personal_patterns(config, strategy), features)


def make_strategy(config: Config) -> Strategy:
    """Construct the server's strategy. Gossip has none, and gets the base class, which declares nothing."""
    if config.exchange.topology is not None:
        return Strategy()
    optimizer = config.training.optimizer.name
    strategy: Strategy = component(config.strategy, "strategy", optimizer=optimizer)()
    require_strategy_type(strategy, Strategy, config.strategy, "exchange.topology, which it is for")
    return strategy


def require_strategy_type(strategy: object, kind: type, section: Named, instead: str) -> None:
    """Raise ConfigError unless a user's strategy is a ``kind``. ``instead`` is advice for the other kind."""
    if isinstance(section, Custom) and not isinstance(strategy, kind):
        is_other_kind = isinstance(strategy, Strategy | Decentralised)
        raise ConfigError(
            f"strategy.name: {section.name} makes a {type(strategy).__name__}; expected "
            + (instead if is_other_kind else f"a subclass of hpc_fl.strategies.{kind.__name__}")
        )


def personal_patterns(config: Config, strategy: Strategy) -> tuple[str, ...]:
    """Return the name patterns of the personal parameters. A strategy's own replace the configured ones."""
    return strategy.personal or config.training.personal


def codec_classes(section: CodecSection) -> Mapping[str, type[Codec]]:
    """Return the classes from which a built-in codec is made, by name. Float32 imports no other codec."""
    return {Identity.name: Identity} if section.name == Identity.name else compression_addon.CODECS


def build_codec(
    section: CodecSection, segments: Sequence[Segment], seed: int, own_codec: Codec | None = None
) -> Codec:
    """Return the codec for the parameters of ``segments``, without regard to devices.

    A caller that only reads properties passes the ``own_codec`` of :class:`Components`, which is then reused.

    Raises:
        ConfigError: If the codec's options do not fit these parameters.
    """
    lengths = tuple(segment.stop - segment.start for segment in segments)
    shapes = tuple(segment.shape for segment in segments)
    with _as_config_error():
        codec: Codec
        if not isinstance(section, Custom):
            codec = section.make(codec_classes(section), lengths, seed=seed, shapes=shapes)
        elif own_codec is None:
            codec = component(section, "exchange.codec")()
        else:
            codec = own_codec
        codec.nbytes(sum(lengths))  # Validates the options that depend on the length.
    return codec


@contextmanager
def _as_config_error() -> Iterator[None]:
    try:
        yield
    except CodecError as error:
        raise ConfigError(f"exchange.codec: {error}") from error


def optimizer_of(section: Training) -> OptimizerSpec:
    """Return the local optimiser, without its schedule."""
    rest = None if section.rest is None else OptimizerSpec(section.rest.name, section.rest.options())
    return OptimizerSpec(
        section.optimizer.name, section.optimizer.options(), rest=rest, groups=section.optimizer_groups
    )


def component(section: Named, key_path: str, home: ModuleType | None = None, **run: Any) -> partial[Any]:
    """Return the factory of the component that a configuration section names, with its options bound.

    Args:
        section: Names the user's own function, a class of this package, or a function of ``home``.
        key_path: The section's configuration key, for error messages.
        home: The module of the built-in functions, if the section names no class.
        **run: Values of the run, each passed only to a factory that has a parameter of that name. A user's
            function can get only ``round_``, ``columns`` and ``run_config``.
    """
    if isinstance(section, Custom):
        function = import_function(section.name, f"{key_path}.name")
        passed = {name: run[name] for name in _RUN_ARGUMENTS if name in run and has_parameter(function, name)}
        return partial(function, **passed | section.args)

    factory = load_built_in(section.made_by) if section.made_by else getattr(home, section.name)
    parameters = signature(factory).parameters
    accepted = {name: run[name] for name in run.keys() & parameters.keys()}
    return partial(factory, **accepted | section.options())


def has_parameter(function: Callable[..., Any], name: str) -> bool:
    """Return whether ``function`` has a parameter called ``name``."""
    try:
        return name in signature(function).parameters
    except ValueError:  # A function written in C may have no signature.
        return False
