"""The vocabulary in which modes and privacy features declare what they support.

An option is a dotted configuration key, such as ``training.dp``, that counts as set when it differs from its
default. For a key in :data:`CHOICES`, each value is an option of its own, such as ``strategy=fedavg``. The
arguments of a component, such as ``strategy.mu``, belong to the component.

Strategies classify themselves. Any other new key or component is rejected in every mode, until you do this:

- Add it to :data:`UNRESTRICTED` if it is handled outside of the round loop.
- Add it to :data:`PARAMETERS` if it only tunes another option.
- Otherwise add it to the modes (``modes.py``) and privacy features (``compatibility/protections.py``) that
  implement it, directly or through a group below, and give it a check in ``tests/unit/engine/modes``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

from hpc_fl.strategies.specs import SPECS, StrategySpec

Options: TypeAlias = frozenset[str]


def keys(section: str, names: str) -> Options:
    """Return the options ``section.name`` for the space-separated ``names``."""
    return frozenset(f"{section}.{name}" for name in names.split())


def choices(key: str, names: str) -> Options:
    """Return the options ``key=name`` for the space-separated ``names``."""
    return frozenset(f"{key}={name}" for name in names.split())


def strategies(declares: Callable[[type[StrategySpec]], object]) -> Options:
    """Return the options ``strategy=name`` of the built-in strategies whose specification passes a test."""
    return frozenset(f"strategy={name}" for name, spec in SPECS.items() if declares(spec))


CHOICES: Final = frozenset(
    {"strategy", "cohort", "pace", "partition", "simulate.attack"}
    | keys("exchange", "transforms aggregator")
    | keys("training", "executor dtype prune solver")
)
"""Keys whose values are separate options. A component from the user's own code is called ``custom``."""

UNRESTRICTED: Final = frozenset(
    {"name", "seed", "rounds", "max_failed_rounds", "parties", "model", "device", "trace", "runs"}
    | {"deterministic", "data", "data.local", "privacy.delta", "accept", "pythonpath", "limit_lr"}
    # This only switches a correction off.
    | {"exchange.delay_compensation"}
    | choices("partition", "dirichlet shards quantity shuffle natural")
    | keys("evaluate", "every parties metrics monitor mode samples estimate codec_noise batch_size")
    # compatibility/evaluation.py names what it excludes.
    | {"evaluate.function"}
    # compatibility/batches.py names what it excludes.
    | {"training.batches"}
    | keys("training", "ignore_label reset_attributes")
    | keys("checkpoint", "every keep best seconds frozen load_frozen")
    | keys("telemetry", "progress tensorboard report mlflow wandb audit")
    | keys("comm", "transport threads timeout key interface")
    # placement.py lists the options under which parties may move.
    | {"comm.move_parties"}
    # compatibility/elastic.py names the few runs that could not recover.
    | keys("elastic", "enabled silence wait round_timeout min_ranks replicas residuals")
    # These describe how a model is split. Splitting itself is the option parallel.stages.
    | keys("parallel", "devices cuts shards microbatches schedule checkpointing balance deferred_batchnorm")
    | {"parallel.trace"}
    # These values switch nothing on.
    | {"pace=synchronous", "exchange.aggregator=mean", "training.dtype=float32"}
    | choices("training.executor", "auto loop")
)
"""Options that no mode or privacy feature has to implement."""

PARAMETERS: Final[Mapping[str, Options]] = {
    "stop": keys("stop", "accuracy loss score patience"),
    "student": keys("student", "model steps temperature"),
    "simulate": keys("simulate", "periods law spread links trace"),
    "data.augment": keys("data.augment", "size flip crop noise mix"),
    "training.steps_by": keys("training", "speeds"),
    "training.dp": keys("training.dp", "norm multiplier sampling"),
    "exchange.secure": keys("exchange.secure", "threshold bits elements by"),
    "exchange.error_feedback": keys("exchange.error_feedback", "enabled decay masking"),
    "exchange.sparse": keys("exchange.sparse", "scheme refresh"),
}
"""By option, the keys that tune it. Setting one of these keys counts as setting the option."""

# Local training.
LOCAL_STEPS: Final = keys("training", "epochs steps batch_size drop_last optimizer schedule loss buffers")
WHOLE_MODEL_STEPS: Final = keys("training", "clip_norm optimizer_rest optimizer_groups")
HALF_PRECISION: Final = choices("training.dtype", "bfloat16 float16")
UNEVEN_STEPS: Final = keys("training", "steps_by stragglers")
CONCURRENT_EXECUTORS: Final = choices("training.executor", "vmap hogwild")
PRUNING: Final = choices("training.prune", "magnitude structured lottery")
MODEL_PARALLELISM: Final = keys("parallel", "stages party_ranks")
LOCAL_FUNCTION: Final = "training.local"
SERVER_FUNCTION: Final = "training.server"
"""Whatever declares this option also takes the ``context.weight`` of a local function, which has no key."""
REPEATED_SAMPLES: Final = choices("partition", "sample features file") | {"data.augment"}

# Cohorts and timing.
DRAWN_COHORTS: Final = choices("cohort", "all uniform weighted poisson fixed")
UPDATE_BASED_COHORTS: Final = choices("cohort", "norm lazy ornstein_uhlenbeck")
DEADLINES: Final = keys("cohort", "first within")
PUSH_PULL: Final = keys("pace", "push pull")

# The exchange.
CLIPPING: Final = choices("exchange.transforms", "clip adaptive_clip custom")
SUMMED_COMPRESSION: Final = keys("exchange", "codec collective error_feedback warmup sparse sparse.global_k")
EXACT: Final = keys("exchange", "exact")
REDUCTIONS: Final = keys("exchange", "dense.algorithm error_feedback.momentum levels")
OWN_ELEMENTS: Final = keys("exchange", "codec.personal error_feedback.local")
MIXING: Final = keys("exchange.gossip", "method step weights radius") | {"exchange.topology"}
BOUNDING_RULES: Final = choices("exchange.aggregator", "norm_bound centred_clipping custom")
MAJORITY_RULES: Final = choices("exchange.aggregator", "median trimmed_mean geometric_median krum multi_krum")
LOCAL_ATTACKS: Final = choices("simulate.attack", "label_flip nan")
UPDATE_ATTACKS: Final = choices("simulate.attack", "sign_flip gaussian a_little inner_product")

# Privacy.
NOISE: Final = "exchange.transforms=noise"
SECURE: Final = "exchange.secure"
DP_SGD: Final = "training.dp"
