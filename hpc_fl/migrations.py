"""Run folders of earlier releases, turned into what this one writes.

config.yaml says its ``format``, and a checkpoint's manifest.json its ``run_format``: the same numbers. A
release gets a class at the end of the steps below, and of :data:`STEPS`, when

- the configuration has a new key, or an old one means something else: runs from before need the value that
  means "as it was", which may not be today's default;
- checkpoints hold other tensors.

The folders in tests/released then need one of the release before.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final, Protocol

from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor

    from hpc_fl.flat import FlatModel

Tree = dict[str, Any]
"""A configuration as nested mappings."""


class MigratableSnapshot(Protocol):
    """What steps may change of a :class:`hpc_fl.resilience.Snapshot`."""

    format: int
    tensors: dict[str, Tensor]
    parties: dict[int, dict[str, Tensor]]
    meta: dict[str, Any]


class Migration:
    """From one format to the next: both functions change what they are given."""

    @staticmethod
    def config(tree: Tree) -> None:
        """Adds what this format lacks. Parts of ``tree`` may be missing or damaged, and stay so."""

    @staticmethod
    def checkpoint(snapshot: MigratableSnapshot, model: FlatModel) -> None:
        """``model``: that of the run."""

    @staticmethod
    def missing_noise(config: Any) -> str | None:  # noqa: ARG004
        """Describe the privacy noise that runs of this format omitted under ``config``, if any."""
        return None


class From1(Migration):
    """Without deadlines, transforms and divided models. A model's averaged buffers, and those that nobody
    changes, travelled in one row with its parameters.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        parallel: Tree = {
            "stages": None, "party_ranks": 1, "devices": None, "shards": 1, "microbatches": 4,
            "schedule": "1f1b", "checkpointing": "never", "balance": "time", "cuts": [],
            "deferred_batchnorm": True,
        }  # fmt: skip
        _add(tree, max_failed_rounds=None, parallel=parallel)
        _add(tree.get("data"), local=False)
        _add(tree.get("training"), drop_last=False)
        _add(tree.get("cohort"), first=None, within=None)
        exchange = tree.get("exchange")
        _add(exchange, transforms=[], aggregator={"name": "mean"})
        if isinstance(exchange, dict) and exchange.get("topology") is not None:
            gossip = exchange.get("gossip")
            if isinstance(gossip, dict) and gossip.get("step", 0) is None:
                gossip["step"] = "codec"

    @staticmethod
    def checkpoint(snapshot: MigratableSnapshot, model: FlatModel) -> None:
        import torch  # takes a second, and reading a configuration does without

        end = sum(parameter.numel() for parameter in model.module.parameters() if parameter.requires_grad)
        before = snapshot.tensors["params"].shape
        if before.numel() == end:
            return
        local, constant = model.local_state(), model.frozen()
        averaged = {segment.name for segment in model.buffer_segments}
        travelled = {
            name: buffer.numel()
            for name, buffer in model.module.named_buffers()
            if name in averaged or (buffer.is_floating_point() and name not in local)
        }

        def statistics(row: Tensor) -> Tensor:
            parts = zip(travelled, torch.split(row[end:], list(travelled.values())), strict=True)
            return torch.cat([row[:0], *(part for name, part in parts if name not in constant)])

        shared = snapshot.tensors["params"]
        snapshot.tensors["params"] = torch.cat([shared[:end], statistics(shared)])
        for state in snapshot.parties.values():
            if "own.model" in state and len(kept := statistics(state["own.model"])):
                state["own.statistics"] = kept
            for name, tensor in state.items():
                if tensor.shape == before:
                    state[name] = tensor[:end]
                elif name.endswith(".server"):  # of a reduction in shards
                    start = int(state[name.replace(".server", ".place")][0])
                    state[name] = tensor[: max(0, end - start)]


_SELECTS: Final = ("topk", "threshold", "ternary", "chain")


class From2(Migration):
    """Tables had a point before decimals, and all their columns were features; runs went to their last round,
    and folders did not say their format.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        budget = {"epsilon": None, "delta": 1e-5}
        _add(tree, stop=None, student=None, pace=None, simulate=None, privacy=budget)
        _add(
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
        _add(training.get("schedule") if isinstance(training, dict) else None, per="round")
        _add(tree.get("telemetry"), mlflow=False, wandb=False, audit=None)
        exchange = tree.get("exchange")
        _add(exchange, overlap=False, secure=None)
        if isinstance(exchange, dict):
            _add(exchange.get("error_feedback"), decay=1.0, local=False)
            _add(exchange.get("gossip"), radius=None)
            rule = exchange.get("aggregator")
            if isinstance(rule, dict) and rule.get("name") in ("median", "trimmed_mean"):
                _add(rule, bucket=1)
        _add(tree.get("comm"), servers=0, balance=False, key=None)
        codec = exchange.get("codec") if isinstance(exchange, dict) else None
        for section in (codec, codec.get("sparsifier") if isinstance(codec, dict) else None):
            if isinstance(section, dict) and section.get("name") in _SELECTS:
                _add(section, personal=False)
        _add(tree.get("cohort"), late="drop")
        data = tree.get("data")
        _add(data, online=None, augment=None)
        if isinstance(data, dict) and data.get("name") == "files":
            _add(data, decimal=".", prepare="none", least=5, id=None)
            data["features"] = data.get("features") or ["*"]

    @staticmethod
    def checkpoint(snapshot: MigratableSnapshot, model: FlatModel) -> None:  # noqa: ARG004
        """Of features apart, the bias was everybody's; now the first party keeps it beside its weights."""
        if (bias := snapshot.tensors.pop("bias", None)) is None:
            return
        for party, kept in snapshot.parties.items():
            top = {} if party else {"top.bias": bias}
            snapshot.parties[party] = {"tower.weight": kept["weight"]} | top


class From3(Migration):
    """Some runs of format 3 lacked their privacy noise.

    Its checkpoints do not record how a model was split over ranks; ``resilience.split_state`` reads them.
    """

    @staticmethod
    def config(tree: Tree) -> None:
        if isinstance(data := tree.get("data"), dict) and data.get("name") == "files":
            _add(data, classes=None, ranges={}, categories={})
        _add(tree.get("evaluate"), holdout=None)
        if isinstance(training := tree.get("training"), dict):
            _add(training.get("dp"), sampling="shuffle")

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


STEPS: Final[tuple[type[Migration], ...]] = (From1, From2, From3)
FORMAT: Final = len(STEPS) + 1
"""That of the folders which this release writes."""

MEANT_BY_NULL: Final[Mapping[tuple[str, ...], Any]] = {
    ("training", "dtype"): "float32", ("exchange", "gossip", "step"): "codec", ("data", "decimal"): ".",
    ("data", "features"): ["*"], ("data", "prepare"): "none",
}  # fmt: skip
"""What null, or an empty list, stood for in earlier formats, as it still does in the files that their runs
were started with.
"""


def config_of_today(tree: Mapping[str, Any], source: object = "format", since: int = FORMAT) -> Tree:
    """A configuration as this release would have written it, without its ``format``. ``source``: its file,
    for errors; ``since``: the format of one that does not say it. Raises :class:`ConfigError` for a later
    format.
    """
    found = deepcopy(dict(tree))
    number = found.pop("format", since)
    require_known(source, number)
    for step in STEPS[number - 1 :]:
        step.config(found)
    return found


def checkpoint_of_today(snapshot: MigratableSnapshot, model: FlatModel) -> None:
    """Turns a snapshot of an earlier format into one of today's. ``model``: that of the run."""
    for step in STEPS[snapshot.format - 1 :]:
        step.checkpoint(snapshot, model)
    snapshot.format = FORMAT


def missing_noise(config: Any, first_format: int) -> str | None:
    """Describe the privacy noise that a run begun in ``first_format`` omitted, or return None."""
    return next(filter(None, (step.missing_noise(config) for step in STEPS[first_format - 1 :])), None)


def unsaid_format(versions: Mapping[str, Any]) -> int:
    """The format of a run whose config.yaml does not say it, by its versions.json."""
    return 2 if "data" in versions else 1


def require_known(source: object, number: Any) -> None:
    """Raises :class:`ConfigError` where ``number`` is no format that this release can read."""
    if not isinstance(number, int) or number < 1:
        raise ConfigError(f"{source}: it says format {number!r}, expected a number from 1 to {FORMAT}")
    if number > FORMAT:
        raise ConfigError(
            f"{source}: written by a newer hpc_fl (format {number}; this one reads 1 to {FORMAT}): update it"
        )


def _add(section: Any, **keys: Any) -> None:
    """Gives ``section`` the keys that it lacks, where it is one."""
    if isinstance(section, dict):
        section.update({key: value for key, value in keys.items() if key not in section})
