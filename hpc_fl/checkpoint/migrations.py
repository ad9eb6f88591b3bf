"""Migrations that upgrade the configuration and checkpoints of older run folders to the current format.

config.yaml records its ``format``, and a checkpoint's manifest.json records the same number as
``run_format``. Add a :class:`Migration` to the end of :data:`STEPS` when

- the configuration gains a key, or a key changes its meaning: older runs need the value that keeps their
  behaviour, which may differ from the new default;
- checkpoints hold different tensors.

Then add a run folder of the previous release to tests/released.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final, Protocol

from hpc_fl.checkpoint.moved_components import with_current_names
from hpc_fl.core.limits import LARGEST_INTEGER, MOST_ROUNDS
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor

    from hpc_fl.core.flat import FlatModel

Tree = dict[str, Any]
"""A configuration as nested mappings."""


class MigratableSnapshot(Protocol):
    """The fields of a :class:`hpc_fl.checkpoint.Snapshot` that a migration may modify."""

    format: int
    tensors: dict[str, Tensor]
    parties: dict[int, dict[str, Tensor]]
    meta: dict[str, Any]


class Migration:
    """An upgrade from one format to the next. ``config`` and ``checkpoint`` work in place."""

    @staticmethod
    def config(tree: Tree) -> None:
        """Add the keys that this format lacks. Missing or damaged sections are left as they are."""

    @staticmethod
    def checkpoint(snapshot: MigratableSnapshot, model: FlatModel) -> None:
        """Convert the snapshot's tensors to the next format, given the run's ``model``."""

    @staticmethod
    def missing_noise(config: Any) -> str | None:  # noqa: ARG004
        """Describe the privacy noise that runs of this format omitted under ``config``, if any."""
        return None


class From1(Migration):
    """Upgrade from format 1, which had no deadlines, update transforms or model parallelism.

    Its flat vector held the averaged and the constant buffers after the parameters.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        parallel: Tree = {
            "stages": None, "party_ranks": 1, "devices": None, "shards": 1, "microbatches": 4,
            "schedule": "1f1b", "checkpointing": "never", "balance": "time", "cuts": [],
            "deferred_batchnorm": True,
        }  # fmt: skip
        _add_missing(tree, max_failed_rounds=None, parallel=parallel)
        _add_missing(tree.get("data"), local=False)
        _add_missing(tree.get("training"), drop_last=False)
        _add_missing(tree.get("cohort"), first=None, within=None)
        exchange = tree.get("exchange")
        _add_missing(exchange, transforms=[], aggregator={"name": "mean"})
        if isinstance(exchange, dict) and exchange.get("topology") is not None:
            gossip = exchange.get("gossip")
            if isinstance(gossip, dict) and gossip.get("step", 0) is None:
                gossip["step"] = "codec"

    @staticmethod
    def checkpoint(snapshot: MigratableSnapshot, model: FlatModel) -> None:
        """Remove the buffers from the parties' vectors, and the constant ones from the global model."""
        import torch  # slow to import, and not needed to read a configuration

        n_parameters = sum(
            parameter.numel() for parameter in model.module.parameters() if parameter.requires_grad
        )
        old_shape = snapshot.tensors["params"].shape
        if old_shape.numel() == n_parameters:  # The vector held no buffers.
            return

        local = model.local_state()
        constant = model.frozen()
        averaged = {segment.name for segment in model.buffer_segments}
        # The buffers that followed the parameters in format 1, in their order.
        buffer_sizes = {
            name: buffer.numel()
            for name, buffer in model.module.named_buffers()
            if name in averaged or (buffer.is_floating_point() and name not in local)
        }

        def statistics(row: Tensor) -> Tensor:
            """Return the averaged buffers of an old flat vector. The empty slice lets the result be empty."""
            buffers = torch.split(row[n_parameters:], list(buffer_sizes.values()))
            parts = zip(buffer_sizes, buffers, strict=True)
            return torch.cat([row[:0], *(part for name, part in parts if name not in constant)])

        shared = snapshot.tensors["params"]
        snapshot.tensors["params"] = torch.cat([shared[:n_parameters], statistics(shared)])
        for state in snapshot.parties.values():
            if "own.model" in state and len(kept := statistics(state["own.model"])):
                state["own.statistics"] = kept
            for name, tensor in state.items():
                if tensor.shape == old_shape:
                    state[name] = tensor[:n_parameters]
                elif name.endswith(".server"):
                    # The residual of one shard of the vector, whose ".place" begins with the shard's start.
                    start = int(state[name.replace(".server", ".place")][0])
                    state[name] = tensor[: max(0, n_parameters - start)]


_SPARSE_CODECS: Final = ("topk", "threshold", "ternary", "chain")


class From2(Migration):
    """Upgrade from format 2, whose folders did not record their format.

    Its tables always had a decimal point and used every column as a feature, and its runs had no early
    stopping.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        budget = {"epsilon": None, "delta": 1e-5}
        _add_missing(tree, stop=None, student=None, pace=None, simulate=None, privacy=budget)
        _add_missing(
            tree.get("training"),
            optimizer_rest=None,
            keep_optimizer=False,
            personal=[],
            steps_by=None,
            speeds=None,
            stragglers=0.0,
            prune=None,
            solver=None,
            accumulate=1,
            autocast=None,
            dp=None,
            balance_classes=False,
        )
        training = tree.get("training")
        _add_missing(training.get("schedule") if isinstance(training, dict) else None, per="round")
        _add_missing(tree.get("telemetry"), mlflow=False, wandb=False, audit=None)
        exchange = tree.get("exchange")
        _add_missing(exchange, overlap=False, secure=None)
        if isinstance(exchange, dict):
            _add_missing(exchange.get("error_feedback"), decay=1.0, local=False)
            _add_missing(exchange.get("gossip"), radius=None)
            rule = exchange.get("aggregator")
            if isinstance(rule, dict) and rule.get("name") in ("median", "trimmed_mean"):
                _add_missing(rule, bucket=1)
        _add_missing(tree.get("comm"), servers=0, balance=False, key=None)
        codec = exchange.get("codec") if isinstance(exchange, dict) else None
        for section in (codec, codec.get("sparsifier") if isinstance(codec, dict) else None):
            if isinstance(section, dict) and section.get("name") in _SPARSE_CODECS:
                _add_missing(section, personal=False)
        _add_missing(tree.get("cohort"), late="drop")
        data = tree.get("data")
        _add_missing(data, online=None, augment=None)
        if isinstance(data, dict) and data.get("name") == "files":
            _add_missing(data, decimal=".", prepare="none", least=5, id=None)
            data["features"] = data.get("features") or ["*"]

    @staticmethod
    def checkpoint(snapshot: MigratableSnapshot, model: FlatModel) -> None:  # noqa: ARG004
        """Move the shared bias of a vertical run into the first party's state, and rename the weights."""
        if (bias := snapshot.tensors.pop("bias", None)) is None:
            return
        for party, state in snapshot.parties.items():
            top = {"top.bias": bias} if party == 0 else {}
            snapshot.parties[party] = {"tower.weight": state["weight"]} | top


class From3(Migration):
    """Some runs of format 3 lacked their privacy noise.

    Its checkpoints do not record how a model was split over ranks; ``split.split_state`` reads them.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        if isinstance(data := tree.get("data"), dict) and data.get("name") == "files":
            _add_missing(data, classes=None, ranges={}, categories={})
            _add_missing(data, subject=None, exclude=[], missing=[], categorical=[], positive=[], columns=[])
        _add_missing(tree.get("evaluate"), holdout=None, metrics={}, monitor=None, mode=None)
        _add_missing(tree.get("stop"), score=None)
        _add_missing(tree.get("comm"), interface=None)
        limits = {"silence": 10.0, "wait": 300.0, "round_timeout": 1800.0, "min_ranks": 1}
        _add_missing(tree, elastic={"enabled": False, **limits, "replicas": 1, "residuals": "drop"})
        if isinstance(training := tree.get("training"), dict):
            _add_missing(training.get("dp"), sampling="shuffle")

    @staticmethod
    def missing_noise(config: Any) -> str | None:
        exchange = config.exchange
        if exchange.noise is not None and config.partition.name == "vertical":
            return "vertical training undercounted what one person affects, and added no noise on one rank"
        if config.training.dp is not None and config.in_real_time:
            return "training.dp neither clipped gradients nor added noise in this synchronisation mode"
        if exchange.noise is None or exchange.secure is None or exchange.secure.by == "masks":
            return None
        if exchange.noise.where == "distributed":
            return f"distributed noise was not added under {exchange.secure.by}"
        if any(transform.name == "adaptive_clip" for transform in exchange.transforms):
            return f"adaptive_clip's count got no noise under {exchange.secure.by}"
        return None


class From4(Migration):
    """Upgrade from format 4, in which every rank compressed its own sum."""

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree.get("exchange"), levels=1)
        _add_missing(tree.get("training"), optimizer_groups={}, local=None)
        if isinstance(partition := tree.get("partition"), dict) and partition.get("name") == "dirichlet":
            _add_missing(partition, balanced=False)


class From5(Migration):
    """Upgrade from format 5, which took any number of rounds. ``ResumeInfo`` has what else its runs keep."""

    @staticmethod
    def config(tree: Tree) -> None:
        if isinstance(tree.get("rounds"), int):
            tree["rounds"] = min(tree["rounds"], MOST_ROUNDS)
        exchange = tree.get("exchange")
        codec = exchange.get("codec") if isinstance(exchange, dict) else None
        for section in (codec, codec.get("values") if isinstance(codec, dict) else None):
            if isinstance(section, dict) and section.get("name") == "qsgd":
                _add_missing(section, rounding="stochastic")


class From6(Migration):
    """Upgrade from format 6, which read JSON as plain text, and had no delay compensation."""

    @staticmethod
    def config(tree: Tree) -> None:
        if isinstance(data := tree.get("data"), dict) and data.get("name") == "text":
            _add_missing(data, field=False)
        if isinstance(exchange := tree.get("exchange"), dict):
            is_dense = exchange.get("codec") == {"name": "identity"}
            _add_missing(exchange, delay_compensation=None if is_dense else False)
            if isinstance(topology := exchange.get("topology"), dict) and topology.get("name") == "file":
                _add_missing(topology, directed=None)
        _add_missing(tree.get("checkpoint"), seconds="auto", frozen=True)
        _add_missing(tree.get("evaluate"), samples=None, estimate=None)


class From7(Migration):
    """Upgrade from format 7, whose schedules set only the rate and whose parties stayed on their home ranks.

    ``ResumeInfo`` has what else runs keep.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree, deterministic=True)
        _add_missing(tree.get("comm"), move_parties=False)
        _add_missing(tree.get("checkpoint"), load_frozen=False)
        training = tree.get("training")
        schedule = training.get("schedule") if isinstance(training, dict) else None
        if isinstance(schedule, dict) and schedule.get("name") in ("CyclicLR", "OneCycleLR"):
            schedule["cycle_momentum"] = False


class From8(Migration):
    """Upgrade from format 8, which chose other windows of text, and had no step-ahead error feedback.

    ``ResumeInfo`` has what its runs keep.
    """


class From9(Migration):
    """Upgrade from format 9, whose 1-bit did not rotate, and which did not start ahead under two levels.

    Its configurations name their ``block``.
    """


class From10(Migration):
    """Upgrade from format 10, in which every tensor was encoded."""

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree.get("exchange"), exact=None)
        _add_missing(tree.get("evaluate"), codec_noise=True)


class From11(Migration):
    """Upgrade from format 11, which had no evaluation function."""

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree.get("evaluate"), function=None)


class From12(Migration):
    """Upgrade from format 12, in which every split replayed a trace, and every batch was converted.

    Null tries the trace first, and converts the batches.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree.get("parallel"), trace=None)
        _add_missing(tree.get("training"), batches=None)


class From13(Migration):
    """Upgrade from format 13, whose evaluation had no batch size of its own."""

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree.get("evaluate"), batch_size=None)


class From14(Migration):
    """Upgrade from format 14, which warned of the cases that are now refused unless ``accept`` lists them.

    The list stays empty, so that a new run from a stored file inherits nothing. ``ResumeInfo`` has what the
    stored run itself may still do.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree, accept=[])
        _add_missing(tree, pythonpath=None)
        tree.update(with_current_names(tree))
        _cap_integers(tree)
        _name_fixed_blocks(tree)
        if isinstance(data := tree.get("data"), dict) and data.get("name") in ("files", "text"):
            _add_missing(data, encoding=None)
        # The user's functions got converted batches unless the key was set.
        training = tree.get("training") or {}
        evaluate = tree.get("evaluate") or {}
        if not (isinstance(training, dict) and isinstance(evaluate, dict)):
            return  # The validation explains it.
        if (training.get("local") or evaluate.get("function")) and training.get("batches") is None:
            tree["training"] = training | {"batches": "converted"}


class From15(Migration):
    """Upgrade from format 15, which ignored only the label -100 and had no choice of attributes to reset."""

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree.get("training"), ignore_label=None, reset_attributes=[])
        _add_missing(tree, limit_lr=False)


class From16(Migration):
    """Upgrade from format 16, which had no server function and no column of parties in a table."""

    @staticmethod
    def config(tree: Tree) -> None:
        _add_missing(tree.get("training"), server=None)
        if isinstance(data := tree.get("data"), dict) and data.get("name") == "files":
            _add_missing(data, party=None)


STEPS: Final[tuple[type[Migration], ...]] = (
    From1, From2, From3, From4, From5, From6, From7, From8, From9, From10, From11, From12, From13, From14,
    From15, From16,
)  # fmt: skip
FORMAT: Final = len(STEPS) + 1
"""The format of the run folders that this release writes."""
COMMIT_FORMATS: Final = range(4, FORMAT + 1)
"""The formats whose tensors need no migration, so that an elastic run can adopt them as a commit."""


def migrate_config(tree: Mapping[str, Any], source: object = "format", since: int = FORMAT) -> Tree:
    """Return a copy of a stored configuration, upgraded to the current format and without its ``format`` key.

    Args:
        tree: The stored configuration.
        source: Its file, for error messages.
        since: The format to assume if ``tree`` does not record one.

    Raises:
        ConfigError: If the format is invalid or newer than this release.
    """
    migrated = deepcopy(dict(tree))
    number = migrated.pop("format", since)
    require_known_format(source, number)
    for step in STEPS[number - 1 :]:
        step.config(migrated)
    return migrated


def migrate_checkpoint(snapshot: MigratableSnapshot, model: FlatModel) -> None:
    """Upgrade a checkpoint snapshot to the current format in place, given the run's ``model``."""
    for step in STEPS[snapshot.format - 1 :]:
        step.checkpoint(snapshot, model)
    snapshot.format = FORMAT


def missing_noise(config: Any, first_format: int) -> str | None:
    """Describe the privacy noise that a run begun in ``first_format`` omitted, or return None."""
    return next(filter(None, (step.missing_noise(config) for step in STEPS[first_format - 1 :])), None)


def infer_format(versions: Mapping[str, Any]) -> int:
    """Infer the format from versions.json, for a run whose config.yaml does not record it."""
    return 2 if "data" in versions else 1


def require_known_format(source: object, number: Any) -> None:
    """Raise :class:`ConfigError`, naming ``source``, unless this release can read the format ``number``."""
    if not isinstance(number, int) or number < 1:
        raise ConfigError(f"{source}: it says format {number!r}, expected a number from 1 to {FORMAT}")
    if number > FORMAT:
        raise ConfigError(
            f"{source}: written by a newer hpc_fl (format {number}; this one reads 1 to {FORMAT}): update it"
        )


def _cap_integers(section: Tree) -> None:
    """Lower each key beyond int64, which could only mean "never" or "all". A user's ``args`` are kept."""
    for key, value in section.items():
        if isinstance(value, dict) and key != "args":
            _cap_integers(value)
        elif isinstance(value, int) and value > LARGEST_INTEGER:
            section[key] = LARGEST_INTEGER


def _name_fixed_blocks(tree: Tree) -> None:
    """Replace the ``block: 512`` that ``qsgd`` stored by the block that its nearest rounding has used."""
    exchange = tree.get("exchange")
    codec = exchange.get("codec") if isinstance(exchange, dict) else None
    for section in (codec, codec.get("values") if isinstance(codec, dict) else None):
        if not isinstance(section, dict) or section.get("name") != "qsgd":
            continue
        if section.get("block") == 512 and section.get("rounding") in ("nearest", "adaptive"):
            section["block"] = 256 if section.get("width") == 2 else 64


def _add_missing(section: Any, **keys: Any) -> None:
    """Add the ``keys`` that ``section`` lacks. Do nothing if it is not a dictionary."""
    if isinstance(section, dict):
        section.update({key: value for key, value in keys.items() if key not in section})
