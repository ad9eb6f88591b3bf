"""The configuration of a resumed run: a key that the user has not set takes its stored value."""

import logging
from collections.abc import Sequence
from typing import Any, Final

from pydantic import BaseModel

from hpc_fl.config import Config, make_config
from hpc_fl.config.codecs import CustomCodec
from hpc_fl.config.data import DataSection, counts_parties, unset_division
from hpc_fl.config.load import dump_settings
from hpc_fl.config.schema import Parallel
from hpc_fl.config.scopes import leaves
from hpc_fl.config.section import Custom, Named
from hpc_fl.config.training import FROM_PYTHON
from hpc_fl.config.values import as_stored_through_json, same_value
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.rundir import DATA, GIVEN, NAMED_PARTIES, RunDir
from hpc_fl.errors import ConfigError, few

logger = logging.getLogger(__name__)

_CHANGEABLE_ON_RESUME: Final = (
    "rounds", "max_failed_rounds", "stop", "evaluate", "checkpoint", "telemetry", "comm", "device", "trace",
    "runs", "name", "parallel", "elastic", "deterministic", "accept", "data.encoding", "pythonpath",
)  # fmt: skip
"""Keys that a resumed run may change; the others decide what is computed."""
_OF_THIS_START: Final = ("comm", "device", "elastic", "parallel", "runs", "pythonpath")
"""Keys that describe where and how the ranks run. Those of an earlier start may not suit this one."""
_ONCE_FIXED_DATA: Final = {"decimal": ".", "features": ["*"], "prepare": "none", "field": False}
"""What the migrations store for keys of ``data`` that early releases lacked."""


def config_for_resume(
    folder: RunDir, config: Config, given: Sequence[str] = (), *, own_callbacks: bool = False
) -> Config:
    """Return the configuration with which to resume the run in ``folder``.

    Unset keys and automatic choices, such as the executor or the codec, keep their stored values, so that the
    result is bitwise identical to an uninterrupted run. A split or a callback may replace the executor.

    Args:
        folder: The run folder. If it holds no run, ``config`` is returned unchanged.
        config: The requested configuration.
        given: The objects ("model", "data") that are passed from Python this time.
        own_callbacks: Whether the user passes callbacks this time, beside which ``auto`` takes the loop.

    Raises:
        ConfigError: If ``config`` or ``given`` would change what the run computes, or its files are damaged.
    """
    if not folder.holds_run():
        return config
    kept = folder.kept_config()
    if edited := folder.edited_config():
        config = make_config(_with_stored_values(config, edited))
    stored_given = tuple(folder.facts()[GIVEN])
    now_named = [key for key in stored_given if key not in given and _names_function_now(key, config, kept)]
    if tuple(key for key in stored_given if key not in now_named) != tuple(given):
        raise ConfigError(
            f"--resume: the run in {folder.path} was given {_describe_given(stored_given)} from Python, "
            f"now {_describe_given(given)}; "
            "resume it by calling hpc_fl.train(..., run_dir=..., resume=True) with the same objects"
        )

    try:
        if edited:  # The edit must be allowed even where this start sets the key too.
            _resolve(folder, edited, kept, now_named, own_callbacks=own_callbacks)
    except ConfigError as error:
        raise ConfigError(
            f"{error}. This value is an edit to {folder.config}; {folder.config_lock.name} has the original"
        ) from error
    resumed, warnings = _resolve(folder, config, kept, now_named, own_callbacks=own_callbacks)
    if edited and (overridden := _overridden_edits(kept, edited, resumed)):
        warnings.append(f"this start's settings replace the edit to {folder.config} for {few(overridden)}")
    for warning in warnings:
        logger.warning(warning)
    return resumed


def _overridden_edits(kept: Config, edited: Config, resumed: Config) -> list[str]:
    before, typed, after = (leaves(config.tree()) for config in (kept, edited, resumed))
    edits = (key for key in typed if not same_value(typed[key], before.get(key)))
    return [key for key in edits if not same_value(typed[key], after.get(key))]


def _resolve(
    folder: RunDir, config: Config, kept: Config, now_named: Sequence[str], *, own_callbacks: bool
) -> tuple[Config, list[str]]:
    """Return the configuration that continues ``kept`` under ``config``, and the warnings about it."""
    stored = kept.tree()
    requested = _with_stored_values(config, kept)
    if now_named:
        _adopt_functions(stored, requested, now_named)
    unchanged = _kept_choices(config, requested)

    # Settings that the request leaves open keep the values that the run has chosen.
    requested["evaluate"]["every"] = requested["evaluate"]["every"] or _kept_exact(
        stored["evaluate"]["every"]
    )
    splits = config.parallel.total > 1 or config.parallel.shards > stored["parallel"]["shards"]
    needs_loop = splits or (own_callbacks and stored["training"]["executor"] == "vmap")
    if config.training.executor == "loop" or (config.training.executor == "auto" and needs_loop):
        stored["training"]["executor"] = "loop"  # The loop can take over from every other executor.
    if config.training.executor == "auto":
        requested["training"]["executor"] = stored["training"]["executor"]
        requested["comm"]["threads"] = requested["comm"]["threads"] or stored["comm"]["threads"]
    requested["parallel"] |= _chosen_split(config, kept.parallel)
    if config.comm.move_parties is None:
        requested["comm"]["move_parties"] = stored["comm"]["move_parties"]
    # The form of the batches may change, so that a run can follow its notice about them.
    batches = config.training.batches or stored["training"]["batches"]
    requested["training"]["batches"] = stored["training"]["batches"] = batches
    if not is_private(kept):  # The accountant may have relied on what the parties reset.
        stored["training"]["reset_attributes"] = requested["training"]["reset_attributes"]
    requested["training"]["speeds"] = requested["training"]["speeds"] or stored["training"]["speeds"]
    if config.training.dp is not None and config.training.dp.multiplier is None and stored["training"]["dp"]:
        requested["training"]["dp"]["multiplier"] = stored["training"]["dp"]["multiplier"]  # calibrated once
    requested["exchange"] |= _chosen_exchange(config, stored["exchange"])
    feedback_warning = _turn_feedback_off(kept, config, stored["exchange"], requested["exchange"])

    # The names of a site's files may change, and parties that the data define keep their stored number.
    if kept.data.local:
        requested["data"] = _data_of_site(config, requested["data"])
        requested["data"] |= {key: stored["data"][key] for key in ("train", "test") if key in stored["data"]}
    fingerprint = folder.facts().get(DATA)
    has_named_parties = isinstance(fingerprint, dict) and NAMED_PARTIES in fingerprint
    if kept.data.local or has_named_parties or counts_parties(config):
        requested["parties"] = stored["parties"]

    if folder.began_through_json():
        requested = as_stored_through_json(requested, stored)
    _require_same_result(folder, stored, requested)
    warnings = []
    if unchanged:
        warnings.append(f"the run in {folder.path} keeps what this start does not set: {few(unchanged)}")
    if feedback_warning:
        warnings.append(recorded(f"exchange.error_feedback: the run in {folder.path} {feedback_warning}"))
    return make_config(requested), warnings


def _names_function_now(key: str, config: Config, kept: Config) -> bool:
    """Return whether the section ``key`` names a user's function in ``config``, and did not in ``kept``."""
    return isinstance(getattr(config, key), Custom) and not isinstance(getattr(kept, key), Custom)


def _adopt_functions(stored: dict[str, Any], requested: dict[str, Any], sections: Sequence[str]) -> None:
    """Put the functions that ``requested`` names into ``stored``, in place of what came from Python.

    The run checks their model and data against its checkpoint, as it checks objects from Python.
    """
    for section in sections:
        common = {key: stored[section][key] for key in DataSection.model_fields if key in stored[section]}
        stored[section] = common | {key: requested[section][key] for key in Custom.model_fields}
    for section, key in (("training", "local"), ("training", "loss"), ("evaluate", "function")):
        if stored[section][key] == FROM_PYTHON and ":" in (requested[section][key] or ""):
            stored[section][key] = requested[section][key]


def changeable_on_resume(key: str) -> bool:
    """Return whether a resumed run may change a dotted key, or the keys of a section."""
    if key.startswith(("evaluate.holdout", "evaluate.function")):
        return False
    return key in _CHANGEABLE_ON_RESUME or key.partition(".")[0] in _CHANGEABLE_ON_RESUME


def settings_for_job(folder: RunDir, config: Config) -> str:
    """Return the settings file of a later job. It sets every key, so it needs the stored values."""
    if folder.holds_run():
        config = make_config(_with_stored_values(config, folder.edited_config() or folder.kept_config()))
    return dump_settings(config)


def _with_stored_values(config: Config, kept: Config) -> dict[str, Any]:
    """Return the nested keys of ``config``, with the value of ``kept`` for each that the user has not set."""
    requested = config.tree()
    stored = kept.tree()
    filled: dict[str, Any] = _filled(config, requested, stored)
    filled |= {key: stored[key] for key in unset_division(config)}
    filled |= {key: requested[key] for key in _OF_THIS_START}
    filled["training"]["executor"] = config.training.executor
    if config.exchange.codec.name == "auto":  # The stored keys belong to the codec that the run has chosen.
        filled["exchange"] = requested["exchange"]
    if filled["evaluate"]["monitor"] != stored["evaluate"]["monitor"]:
        # The stored direction and target belong to the score that was monitored before.
        filled["evaluate"]["mode"] = config.evaluate.mode
        if filled["stop"] is not None:
            filled["stop"]["score"] = None if config.stop is None else config.stop.score
    return filled


def _filled(value: object, requested: Any, stored: Any) -> Any:
    """Return ``requested``, the dump of ``value``, with its sections' unset keys from ``stored``."""
    if isinstance(value, tuple) and isinstance(stored, list) and len(value) == len(stored):
        return list(map(_filled, value, requested, stored))
    if not isinstance(value, BaseModel) or not isinstance(stored, dict):
        return requested
    if isinstance(value, Named) and requested.get("name") != stored.get("name"):  # It is another component.
        return requested
    filled = stored | requested
    for key in type(value).model_fields.keys() & stored.keys() & requested.keys():
        is_set = key in value.model_fields_set
        filled[key] = _filled(getattr(value, key), requested[key], stored[key]) if is_set else stored[key]
    return filled


def _data_of_site(config: Config, filled: dict[str, Any]) -> dict[str, Any]:
    """Return the ``data`` with which a site would read. They are its own, and get no stored values."""
    data = config.data.tree()
    data["online"] = filled["online"]  # Rank 0 decides this for all sites.
    for key, value in _ONCE_FIXED_DATA.items():
        if key in data and filled.get(key) == value:
            data[key] = value
    return data


def _kept_choices(config: Config, filled: dict[str, Any]) -> list[str]:
    """Return the stored settings in ``filled`` that a user may have left out in order to change them."""
    asked = config.tree()
    sections = ["rounds", "max_failed_rounds", "stop", "accept", "checkpoint", "trace"]
    if not config.data.local:  # Otherwise each site's own settings replace the stored ones.
        sections.append("telemetry")
    before, after = (leaves({key: tree[key] for key in sections}) for tree in (asked, filled))
    return [f"{key}={value}" for key, value in after.items() if value != before.get(key)]


def _turn_feedback_off(kept: Config, config: Config, *exchanges: dict[str, Any]) -> str:
    """Turn error feedback off in ``exchanges``, if a 4-bit run drops it or has done. Return a warning."""
    feedback = config.exchange.error_feedback
    drops_residuals = kept.exchange.keeps and feedback.enabled is False
    # It stays off if the run's first command is repeated, which lacks the key or sets only the decay.
    stays_off = not kept.exchange.keeps and (feedback.enabled is None or feedback.decay != 1.0)
    if not kept.exchange.sums_four_bits or not (drops_residuals or stays_off):
        return ""
    for exchange in exchanges:
        exchange["error_feedback"] |= {"enabled": False, "decay": feedback.decay}
    if drops_residuals:
        return (
            "continues without it, so its residuals are dropped (only methods such as SCAFFOLD keep those "
            "that their server's state needs)"
        )
    return "continues without it, so the decay has no effect" if feedback.enabled else ""


def _require_same_result(folder: RunDir, stored: dict[str, Any], requested: dict[str, Any]) -> None:
    """Raise ConfigError unless each key that decides the result equals its stored value."""
    fixed = {key: (stored[key], requested[key]) for key in requested if key not in _CHANGEABLE_ON_RESUME}
    changeable = {key: None for key in requested["data"] if f"data.{key}" in _CHANGEABLE_ON_RESUME}
    fixed["data"] = stored["data"] | changeable, requested["data"] | changeable
    fixed["evaluate.holdout"] = stored["evaluate"].get("holdout"), requested["evaluate"].get("holdout")
    fixed["evaluate.function"] = stored["evaluate"].get("function"), requested["evaluate"].get("function")
    for key, values in fixed.items():
        if not same_value(*values):  # The stored value, and the requested one.
            where, was, new = _first_difference(key, *values)
            raise ConfigError(
                f"{where}: got {new!r}, but the run in {folder.path} has {was!r}; start a new run to "
                "change it"
            )


def _chosen_split(config: Config, stored: Parallel) -> dict[str, Any]:
    """Return the ``stored`` kind of split and its micro-batches, where ``config`` leaves them to the run."""
    if config.excludes_trace is not None:
        return {}
    asked = config.parallel
    trace = asked.trace
    if trace is None and asked.needs_trace is None:
        trace = stored.trace
        if trace is None and stored.total > 1:  # The releases that stored no kind had only the pipeline.
            trace = True
    if not trace and asked.needs_trace is None:
        return {"trace": trace}
    return {"trace": trace, "microbatches": asked.microbatches or stored.microbatches}


def _kept_exact(stored_every: int | None) -> int | None:
    """Return the default ``evaluate.every`` on resume: a run that has evaluated exactly continues to."""
    return None if stored_every is None else 1


def _chosen_exchange(config: Config, stored: dict[str, Any]) -> dict[str, Any]:
    """Return the ``stored`` exchange settings that ``config`` leaves for the run to choose."""
    if isinstance(config.exchange.codec, CustomCodec) and config.exchange.collective == "auto":
        return {"collective": stored["collective"]}
    return stored if config.exchange.codec.name == "auto" else {}


def _first_difference(path: str, was: Any, new: Any) -> tuple[str, Any, Any]:
    """Return the first dotted key below ``path`` whose values differ, and the old and the new value."""
    # Sections with different names are different components, and are reported whole.
    if isinstance(was, dict) and isinstance(new, dict) and was.get("name") == new.get("name"):
        for key in was | new:
            if not same_value(was.get(key), new.get(key)):
                return _first_difference(f"{path}.{key}", was.get(key), new.get(key))
    return path, was, new


def _describe_given(given: Sequence[str]) -> str:
    return " and ".join(f"its own {name}" for name in given) or "neither model nor data"
