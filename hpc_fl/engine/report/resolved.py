"""Finds what the settings that a run has left at ``auto`` resolved to, from what its folder stores."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.engine.report.folder import RunRecords
from hpc_fl.errors import HpcFlError

_METHOD: Final = "exchange.gossip.method"
_FACTS: Final = {"training.loss": "loss", "device": "device", "comm.transport": "transport"}
"""The entry of a run's header that says what each key resolved to."""


def resolved_values(run: RunRecords) -> dict[str, str]:
    """Return the values in effect, by key.

    The executor, the threads and ``codec: auto`` are absent, because config.yaml has their resolved values.
    """
    facts = run.started.get("facts", {})
    values = {key: str(facts[name]) for key, name in _FACTS.items() if name in facts}
    if "gossip_method" in run.history.last_set:
        values[_METHOD] = _gossip_method(run.history.last_set["gossip_method"])
    with suppress(ValueError, HpcFlError):  # Today's schema may refuse the section of an old run.
        exchange = ExchangeSection.model_validate(run.configuration.get("exchange", {}))
        if exchange.topology is None:
            values["exchange.collective"] = exchange.carrier
    return values


def _gossip_method(record: Mapping[str, Any]) -> str:
    method = str(record["gossip_method"])
    if "gossip_momentum" in record:
        return f"{method}, momentum {record['gossip_momentum']:g}"
    # Earlier releases did not record its size.
    return f"{method}, with momentum" if method.startswith("lookahead") else method


def differing_keys(by_run: Sequence[Mapping[str, str]]) -> list[str]:
    """Return the keys whose values differ among the runs that have them."""
    keys = []
    for key in (_METHOD, "exchange.collective", *_FACTS):
        # An allreduce averages as dense gossip does, so every other method differs from it.
        default = "dense" if key == _METHOD else None
        if len({values.get(key, default) for values in by_run} - {None}) > 1:
            keys.append(key)
    return keys
