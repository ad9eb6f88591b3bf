"""The settings of a configuration whose cost the prediction does not count."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from hpc_fl.config import Config, make_config

_FREE: Final = ("name", "seed", "rounds", "runs", "stop", "max_failed_rounds", "privacy", "strategy.lr")
"""Settings that do not change the time of a round."""
_COUNTED: Final = (
    "parties", "data", "partition", "model", "cohort.name", "cohort.size", "cohort.rounds",
    "training.epochs", "training.steps", "training.batch_size", "training.drop_last", "training.optimizer.lr",
    "exchange.codec", "exchange.collective", "exchange.levels", "exchange.topology", "exchange.secure.by",
    "exchange.secure.threshold", "cohort.rate", "comm.move_parties", "pythonpath", "limit_lr",
)  # fmt: skip
_IN_A_STEP: Final = (
    "device", "training.optimizer", "training.loss", "training.executor", "training.dtype",
    "training.autocast", "training.clip_norm", "deterministic",
)  # fmt: skip
"""Settings whose cost a measured or given local step includes."""
_EXCEPTIONS: Final = ("exchange.codec.personal",)
"""Settings that are not counted, although their section is."""


def uncounted(config: Config, *, step_is_known: bool) -> list[str]:
    """Return the keys that differ from their defaults and are not in the cost model, such as any new key."""
    known = (*_FREE, *_COUNTED, *(_IN_A_STEP if step_is_known else ()))
    given = dict(_flattened(config.tree()))
    # A secure sum brings keys of its own, whose defaults are part of its cost.
    chosen: dict[str, Any] = {"secure": {} if config.exchange.secure else None}
    defaults = dict(_flattened(make_config({"exchange": chosen}).tree()))
    # A key that the defaults lack, such as another component's option, counts only if it is switched on.
    changed = [
        key for key, value in given.items() if value != defaults.get(key) and (value or key in defaults)
    ]
    return [key for key in changed if _is_under(key, _EXCEPTIONS) or not _is_under(key, known)]


def _is_under(key: str, sections: tuple[str, ...]) -> bool:
    return any(f"{key}.".startswith(f"{section}.") for section in sections)


def _flattened(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value
