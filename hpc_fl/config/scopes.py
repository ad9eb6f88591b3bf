"""Classifies every configuration key by who decides its value at a site.

A site is an organisation that runs its own ranks. The lead (rank 0) proposes the configuration to the sites.

A new key must be added to :data:`SCOPES`, unless it is a codec's or a strategy's option. A key that names
something to open is ``FILE``, and one that names a place to write or send to is ``OWN``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from enum import Enum
from typing import Any, Final

from hpc_fl.compression.specs import SPECS as CODECS
from hpc_fl.config.options import keys
from hpc_fl.strategies.specs import SPECS as STRATEGIES


class Scope(Enum):
    """The scope of a key, which says whether the lead or the site decides its value."""

    SHARED = "All ranks need the same value."
    PRIVACY = "All ranks need the same value, which must protect at least as well as the site's own."
    LOCAL = "The site's value takes effect. The lead's value is the default."
    OWN = "Only the site's value counts. The lead's value is ignored."
    FILE = "The value names something to open, so only the site may give it."


_MODEL: Final = "name args hidden channels kernel padding dropout norm width depth heads tied top embedding"
_CODEC: Final = {option.name for spec in CODECS.values() for option in fields(spec)}
_STRATEGY: Final = {option.name: option.type for spec in STRATEGIES.values() for option in fields(spec)}
_STRATEGY_FILES: Final = {f"strategy.{name}" for name, kind in _STRATEGY.items() if kind in (str, str | None)}
"""An option of free text may name something to open."""
_SPARSIFIER: Final = "name ratio k segments schedule.rounds schedule.start personal eps"
_QUANTISER: Final = "name segments block scale width rounding"

_SHARED: Final = (
    frozenset({"name", "seed", "rounds", "max_failed_rounds", "parties", "trace", "data.online", "limit_lr"})
    | keys("stop", "accuracy loss score patience")
    | keys("partition", "name size alpha min_samples balanced labels_per_party exponent")
    | keys("model", _MODEL)
    | keys("student", "steps temperature")
    | keys("student.model", _MODEL)
    | keys(
        "training", "epochs steps steps_by speeds stragglers batch_size drop_last keep_optimizer clip_norm"
    )
    | keys("training", "loss executor dtype buffers personal accumulate autocast balance_classes local")
    | keys("training", "server batches ignore_label reset_attributes")
    | keys("training", "optimizer.name optimizer.lr optimizer_rest.name optimizer_rest.lr optimizer_groups")
    | keys("training", "schedule.name schedule.per prune.name prune.keep prune.rounds solver.name solver.l2")
    | keys("parallel", "stages party_ranks devices shards microbatches schedule checkpointing balance cuts")
    | keys("parallel", "deferred_batchnorm trace")
    | keys("cohort", "name first within late size rate candidates threshold memory rounds")
    | keys("strategy", " ".join(["name args", *_STRATEGY])) - _STRATEGY_FILES
    | keys("exchange", "exact collective levels warmup delay_compensation overlap")
    | keys("exchange", "dense.algorithm secure.bits")
    | keys("exchange.aggregator", "name args bucket trim attackers norm radius steps")
    | keys("exchange.codec", " ".join([_SPARSIFIER, "args", *_CODEC - {"schedule", "sparsifier", "values"}]))
    | keys("exchange.codec.sparsifier", _SPARSIFIER)
    | keys("exchange.codec.values", _QUANTISER)
    | keys("exchange.error_feedback", "enabled decay momentum masking local")
    | keys("exchange.sparse", "scheme global_k refresh")
    | keys("exchange.topology", "name args degree rows p group between")
    | keys("exchange.gossip", "method step weights radius")
    | keys("exchange.topology", "directed")
    | keys("pace", "name push pull bound")
    | keys("simulate", "periods law spread links attack.name attack.parties")
    | keys("evaluate", "every parties holdout metrics monitor mode samples estimate codec_noise function")
    | {"evaluate.batch_size"}
    | keys("checkpoint", "every best seconds frozen load_frozen")
    | keys("comm", "transport servers balance move_parties")
    | keys("elastic", "enabled silence wait round_timeout min_ranks replicas residuals")
)
_PRIVACY: Final = (
    frozenset({"data.local", "accept"})
    | keys("exchange.secure", "threshold elements by")
    | keys("exchange.transforms", "name args norm per_segment quantile multiplier where")
    | keys("training.dp", "norm multiplier sampling")
    | keys("privacy", "epsilon delta")
)
_LOCAL: Final = (
    frozenset({"device", "deterministic", "checkpoint.keep"})
    | keys("comm", "threads timeout")
    | keys("telemetry", "progress report")
    | keys("data", "name args holdout verify samples shape classes test_samples task noise length stride")
    | keys("data", "field target features decimal prepare least id ranges categories")
    | keys("data", "subject exclude missing categorical positive columns sequences input label party subset")
    | keys("data.augment", "size flip crop noise mix")
)
_OWN: Final = (
    frozenset({"runs", "pythonpath"})
    | keys("data", "train site encoding")
    | keys("comm", "key interface")
    | keys("telemetry", "audit tensorboard mlflow wandb")
)
_FILES: Final = frozenset(
    {"exchange.topology.path", "simulate.trace", "partition.path", *keys("data", "test root path tokenizer")}
)

SCOPES: Final[Mapping[str, Scope]] = {
    **dict.fromkeys(_SHARED, Scope.SHARED),
    **dict.fromkeys(_PRIVACY, Scope.PRIVACY),
    **dict.fromkeys(_LOCAL, Scope.LOCAL),
    **dict.fromkeys(_OWN, Scope.OWN),
    **dict.fromkeys(_FILES | _STRATEGY_FILES, Scope.FILE),
}
"""The scope of each key that is not a section."""

_SECTION_SCOPES: Final[Mapping[str, Scope]] = {
    **dict.fromkeys(("exchange.secure", "exchange.transforms", "training.dp"), Scope.PRIVACY),
    "data.augment": Scope.LOCAL,
}
"""The scopes of sections that can be one value, null or a list, where they are not ``SHARED``."""


def scope_of(key: str) -> Scope:
    """Return the scope of a dotted key. An entry of a mapping, such as ``args``, has the mapping's scope."""
    # Drop the last part of the key until the rest has a scope.
    while key and key not in SCOPES and key not in _SECTION_SCOPES:
        key = key.rpartition(".")[0]
    return SCOPES.get(key) or _SECTION_SCOPES.get(key, Scope.SHARED)


def leaves(tree: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of a nested configuration by dotted key. Each entry of ``args`` is a key."""
    values: dict[str, Any] = {}
    for name, value in tree.items():
        key = f"{prefix}{name}"
        # A mapping is one value if it is an argument of the user's function, or a key such as data.ranges.
        is_value = prefix.endswith(".args.") or (key in SCOPES and name != "args")
        if isinstance(value, dict) and not is_value:
            values |= leaves(value, f"{key}.")
        else:
            values[key] = value
    return values


def put(tree: dict[str, Any], key: str, value: Any) -> None:
    """Set a key that :func:`leaves` found in ``tree``."""
    section, has_args, argument = key.partition(".args.")  # An argument's name may contain dots.
    argument_path = ["args", argument] if has_args else []
    *path, last = [*section.split("."), *argument_path]
    for part in path:
        tree = tree[part]
    tree[last] = value
