"""Writes what a configuration leaves open into it. A run stores the result, so that it resumes identically.

The functions stand in the order in which a run calls them, each as soon as its inputs are known. The set-up
calls a configuration ``asked`` up to step 3, and ``config`` from step 4 on. ``RunContext.config`` is final.

1. The arguments of ``train``. The ranks then agree on rank 0's configuration, or on the stored one.
2. The collective of a user's codec, once the codec is constructed.
3. The partition of data that come by site, once the data are open.
4. The number of parties and the codec ``auto``, once the module is built. The algorithm is planned next.
5. The kind of a model's split, once the model is placed.
6. The noise of DP-SGD, once the local work is known.
7. The parties' speeds and the executor.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpc_fl.config import Config, make_config
from hpc_fl.config.compatibility import check_config, check_party_counts
from hpc_fl.config.compatibility.elastic import require_no_elastic_settings
from hpc_fl.config.section import Section
from hpc_fl.config.training import FROM_PYTHON
from hpc_fl.engine.addons import compression_addon
from hpc_fl.engine.plan.collective import preferred_collective
from hpc_fl.engine.plan.components import Components
from hpc_fl.errors import ConfigError
from hpc_fl.training.executors.auto import ExecutorChoice


def with_arguments(
    config: Config,
    local: object = None,
    evaluate: object = None,
    loss: object = None,
    server: object = None,
    *,
    elastic: bool = False,
) -> Config:
    """Step 1: note what the arguments of ``train`` imply. Raises ConfigError if an option excludes one."""
    functions = {"training.local": local, "evaluate.function": evaluate, "training.loss": loss}
    functions["training.server"] = server
    if given := [key for key, function in functions.items() if function is not None]:
        config = _with_values(config, dict.fromkeys(given, FROM_PYTHON))
        if problem := next(check_config(config), None):
            raise ConfigError(problem)
    if elastic or config.elastic.enabled:
        return _with_values(config, {"elastic.enabled": True})
    require_no_elastic_settings(config)
    return config


def with_collective(asked: Config, components: Components, ranks: int) -> Config:
    """Step 2: take the collective that a user's codec prefers, unless the other settings rule it out."""
    collective = preferred_collective(asked, components.own_codec, ranks)
    if collective is None:
        return asked
    try:
        return with_exchange(asked, collective=collective)
    except ConfigError:
        return asked


def with_parties(asked: Config, count: int, *, natural: bool = False) -> Config:
    """Steps 3 and 4: set the number of parties. With ``natural``, each site, file or group is one of them."""
    values: dict[str, object] = {"parties": count}
    if natural:
        values["partition"] = make_config({"partition": "natural"}).partition
    return _with_values(asked, values)


def with_codec(counted: Config, choice: compression_addon.CodecChoice | None) -> Config:
    """Step 4: name the codec that ``auto`` has chosen. Raises ConfigError for an unsuitable party count."""
    keys = {} if choice is None else {"codec": {"name": choice.codec, **choice.options}}
    config = with_exchange(counted, **keys)
    if problem := next(check_party_counts(config), None):
        raise ConfigError(problem)
    return config


def with_split(config: Config, settings: Mapping[str, object]) -> Config:
    """Step 5: set the keys of ``parallel`` that the split has chosen."""
    return _with_values(config, {f"parallel.{key}": value for key, value in settings.items()})


def with_multiplier(config: Config, multiplier: float) -> Config:
    """Step 6: set the noise multiplier of DP-SGD."""
    return _with_values(config, {"training.dp.multiplier": multiplier})


def with_training(config: Config, speeds: tuple[float, ...] | None, executor: ExecutorChoice) -> Config:
    """Step 7: set the parties' speeds, and the executor with its threads."""
    values = {
        "training.speeds": speeds,
        "training.executor": executor.name,
        "comm.threads": executor.threads,
    }
    return _with_values(config, {key: value for key, value in values.items() if value is not None})


def with_exchange(config: Config, **keys: object) -> Config:
    """Return the configuration with these keys of ``exchange``, or raise ConfigError if it is not valid."""
    tree = config.tree()
    tree["exchange"] |= keys
    return make_config(tree)


def _with_values[S: Section](section: S, values: Mapping[str, Any]) -> S:
    """Return a copy with these values by dotted key. Nothing is validated, and other keys may stay unset."""
    for key, value in values.items():
        name, _, inner_key = key.partition(".")
        replacement = _with_values(getattr(section, name), {inner_key: value}) if inner_key else value
        section = section.model_copy(update={name: replacement})
    return section
