"""Finds the parts of a model that bypass the codec, which :mod:`hpc_fl.exchange.exact_rows` sends."""

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase
from typing import Final

from torch import nn

from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK
from hpc_fl.config import Config
from hpc_fl.config.compatibility.exchange import settings_on_whole_updates
from hpc_fl.engine.plan.components import optimizer_of
from hpc_fl.errors import ConfigError, few

_SMALL: Final = ROTATED_BLOCK
"""A tensor with fewer elements shares its scale with its neighbours, whose error can drown its updates."""


def named_exact(config: Config, names: Collection[str], *, is_tracked: bool) -> frozenset[str]:
    """Return those ``names`` of shared parameters that ``exchange.exact`` matches.

    Raises:
        ConfigError: If a pattern matches no parameter that is sent, or the exchange tracks whole updates.
    """
    exact_names: set[str] = set()
    for pattern in config.exchange.exact or ():
        if not (matching := [name for name in names if fnmatchcase(name, pattern)]):
            raise ConfigError(
                f"exchange.exact: {pattern!r} matches no parameter that is sent. Their names are "
                f"{few(list(names))}; correct the pattern, or remove it."
            )
        exact_names.update(matching)

    if exact_names and config.exchange.compresses and is_tracked:
        raise ConfigError(
            f"exchange.exact: given with strategy: {config.strategy.name} and cohort: {config.cohort.name}, "
            "whose parties must account for what this run's transforms or codec drop from a whole update. "
            "Remove exchange.exact, or use no transform and a codec with plain error feedback."
        )
    return frozenset(exact_names)


def default_exact(config: Config, shared: Mapping[str, nn.Parameter], *, is_tracked: bool) -> frozenset[str]:
    """Return the names of the small tensors with a learning rate of their own, if the run supports that."""
    is_protected = config.exchange.noise is not None or config.exchange.secure is not None
    if is_protected or any(settings_on_whole_updates(config)) or is_tracked:
        return frozenset()
    optimizer = optimizer_of(config.training)
    small = (name for name, param in shared.items() if param.numel() < _SMALL)
    return frozenset(filter(optimizer.has_own_rate, small))


def padding_rows(config: Config, module: nn.Module, shared: Mapping[str, nn.Parameter]) -> dict[str, int]:
    """Return each embedding's ``padding_idx`` by parameter name, if the codec would disturb that row."""
    if not config.exchange.codec.rotates or config.exchange.noise is not None:  # Noise covers every row.
        return {}
    layers = dict(module.named_modules(remove_duplicate=False))
    rows = {}
    for name, parameter in shared.items():
        owner = layers.get(name.rpartition(".")[0])
        if not isinstance(owner, nn.Embedding | nn.EmbeddingBag) or owner.padding_idx is None:
            continue
        if parameter.dim() == 2 and owner.padding_idx < len(parameter):
            rows[name] = owner.padding_idx
    return rows
