"""The folder that a run leaves behind.

::

    runs/digits-20261120-093000/
        config.yaml  versions.json  metrics.jsonl  events.jsonl  report.html  curves.png  trace.json
        model.safetensors
        topology.json  checkpoints/round-00000010/...   tensorboard/
"""

import json
import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from pydantic import BaseModel

from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, dump_config, make_config
from hpc_fl.config.data import with_private_partition
from hpc_fl.config.load import read_yaml
from hpc_fl.config.stored import upgrade_config
from hpc_fl.errors import ConfigError, HpcFlError
from hpc_fl.migrations import FORMAT, MEANT_BY_NULL, missing_noise, require_known, unsaid_format
from hpc_fl.versions import versions

_FREE: Final = (
    "rounds", "max_failed_rounds", "stop", "evaluate", "checkpoint", "telemetry", "comm", "device", "trace",
    "runs", "name", "parallel",
)  # fmt: skip
"""Keys that a resumed run may change; the others decide what is computed."""

GIVEN: Final = "given"
"""Where versions.json names the objects that a run was given from Python."""
DATA: Final = "data"
"""Where versions.json has the fingerprint of the data; null where each party brings its own."""

_NAME: Final = re.compile(r"-\d{8}-\d{6}(-\d+)?$")
"""The ending that :func:`new_folder` gives to the name of a run."""


class RunDir:
    """The files of one run."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.config = path / "config.yaml"
        self.versions = path / "versions.json"
        self.metrics = path / "metrics.jsonl"
        self.topology = path / "topology.json"
        self.checkpoints = path / "checkpoints"
        self.model = path / "model.safetensors"
        self.student = path / "student.safetensors"
        self.tensorboard = path / "tensorboard"

    def trace(self, rank: int | None = None) -> Path:
        """The trace of one rank, or of all."""
        return self.path / ("trace.json" if rank is None else f"trace-{rank:04d}.json")

    @property
    def recipe(self) -> Path:
        """How features were made of tables."""
        return self.path / "preparation.json"

    def recipe_of(self, party: str) -> Path:
        """The same of the columns that only this party has."""
        return self.path / f"preparation-{quote(party, safe=' ')}.json"

    @property
    def releases(self) -> Path:
        """The number of noisy rounds that have begun, in all sessions."""
        return self.path / "releases.txt"

    @property
    def privacy(self) -> Path:
        """The privacy account: the calls of the noise mechanism in all sessions."""
        return self.path / "privacy.json"

    def sent(self, rank: int) -> Path:
        """What a rank says that it has sent."""
        return self.path / "sent" / f"{rank:04d}.jsonl"

    def output(self, name: str) -> Path:
        """Where to write a file about the run: into its folder, or, where that is read-only, into the present
        one, named after the run.
        """
        # Root may write everywhere, but a folder that nobody else may write to is a copy to be left alone.
        writable = os.access(self.path, os.W_OK) and self.path.stat().st_mode & 0o222
        return self.path / name if writable else Path(f"{self.path.resolve().name}-{name}")

    def holds_run(self) -> bool:
        """Whether there is a run to go on with, whole or damaged."""
        return any(file.exists() for file in (self.config, self.metrics, self.checkpoints))

    def kept_config(self) -> Config:
        """The configuration that the run was started with, every key of it: a default is no answer here.

        Raises :class:`ConfigError` where the file is missing, damaged or cut short.
        """
        try:
            tree = read_yaml(self.config)
            since = FORMAT if "format" in tree else unsaid_format(self.facts())
            config = make_config(upgrade_config(tree, self.config, since))
        except ConfigError as error:
            reasons = "; ".join(str(error).splitlines())
            raise ConfigError(f"the run in {self.path} cannot go on: {reasons}") from error
        whole = self.config.read_text().endswith("\n")
        if missing := ", ".join(_unset(config)) or ("" if whole else "the end of its last line"):
            raise ConfigError(
                f"{self.config}: it lacks {missing}, and a run goes on only as it began; restore the file "
                "from a copy, write into it what is missing, or start a new run"
            )
        return config

    def facts(self) -> dict[str, Any]:
        """What versions.json says; under ``GIVEN`` which objects ("model", "data") the run was given from
        Python, in place of its configuration's. Raises :class:`ConfigError` where it is missing or damaged.
        """
        try:
            facts = json.loads(self.versions.read_text())
            given, resumed = facts[GIVEN], facts.get("resumed", [])
            if not isinstance(resumed, list) or not set(given) <= {"model", "data"}:
                raise ValueError(f"{GIVEN} is {given!r}, resumed is {resumed!r}")
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            raise ConfigError(
                f"{self.versions}: cannot be used ({error!r}), but says whether the run had its own model or "
                f'data; restore the file from a copy, or write {{"{GIVEN}": []}} into it if it had not'
            ) from error
        return dict(facts)

    def predates_account(self) -> bool:
        """Return whether the folder holds a run that was begun by a release without privacy.json."""
        return self.config.exists() and "format" not in self.facts()

    def missing_noise(self) -> str | None:
        """Describe the privacy noise that the release which began this run omitted, or return None.

        No epsilon holds for such a run. The answer rests on the first session's entry in versions.json,
        which resuming never changes.

        Raises:
            ConfigError: If versions.json or config.yaml is damaged.
        """
        if not self.config.exists():
            return None
        first_format = self.facts().get("format", 3)  # recorded since format 4
        require_known(self.versions, first_format)
        return None if first_format == FORMAT else missing_noise(self.kept_config(), first_format)

    def create(self, config: Config, facts: dict[str, Any]) -> None:
        """Create the folder and write config.yaml and versions.json. One rank calls this.

        Args:
            config: The resolved configuration.
            facts: Metadata to store with the package versions. A resumed run appends it under "resumed".

        Raises:
            HpcFlError: If the folder cannot be written, or the run began with other data.
        """
        from hpc_fl.resilience.files import replace_durably  # with torch, which the launcher does without

        found = versions() | facts | {"format": FORMAT}
        if self.versions.exists():
            first = self.facts()
            _require_same_data(self.versions, first.get(DATA), facts[DATA])
            found = first | {"resumed": [*first.get("resumed", []), found]}
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            # The configuration last: where it is, the rest is too, whenever the run is killed.
            replace_durably(self.versions, json.dumps(found, indent=2).encode())
            replace_durably(self.config, f"format: {FORMAT}\n{dump_config(config)}".encode())
        except OSError as error:
            raise _unwritable(self.path, error) from error


def _unwritable(path: Path, error: OSError) -> HpcFlError:
    """The error for people when a run folder cannot be made or written."""
    return HpcFlError(f"{path}: cannot be written ({error.strerror}); choose another folder with --run-dir")


def _unset(section: BaseModel, prefix: str = "") -> list[str]:
    """The keys that have their default because nobody set them."""
    found = []
    for key in type(section).model_fields:
        value = getattr(section, key)
        if key not in section.model_fields_set:
            found.append(f"{prefix}{key}")
        elif isinstance(value, BaseModel):
            found += _unset(value, f"{prefix}{key}.")
    return found


def new_folder(config: Config) -> RunDir:
    """Makes runs/NAME-DATE-TIME, with a number behind it where that exists. Raises :class:`HpcFlError`."""
    stem = config.runs / f"{config.name}-{time.strftime('%Y%m%d-%H%M%S')}"
    candidate, number = stem, 2
    while True:
        try:
            candidate.mkdir(parents=True)
        except FileExistsError:
            candidate, number = stem.with_name(f"{stem.name}-{number}"), number + 1
        except OSError as error:
            raise _unwritable(candidate, error) from error
        else:
            return RunDir(candidate)


def newest_run(runs: Path, name: str | None = None) -> RunDir:
    """The most recent run under ``runs`` (of that name, if one is given). Raises :class:`ConfigError`."""
    found = [
        path
        for path in runs.glob("*")
        if RunDir(path).holds_run() and (name is None or _NAME.sub("", path.name) == name)
    ]
    if not found:
        which = "run" if name is None else f"run named {name!r}"
        raise ConfigError(f"--resume: no {which} in {runs}; give its folder with --run-dir")
    return RunDir(max(found, key=lambda path: (path.stat().st_mtime, path.name)))


def continued(folder: RunDir, config: Config, given: Sequence[str] = ()) -> Config:
    """``config`` for going on with the run in ``folder``: an automatic choice stays what it was, to the bit.

    ``given``: see :meth:`RunDir.facts`, now. Raises :class:`ConfigError` where ``config`` or the objects
    would compute something else than that run, and where nobody can know, as its files are damaged.
    """
    if not folder.holds_run():
        return config
    if (had := tuple(folder.facts()[GIVEN])) != tuple(given):
        raise ConfigError(
            f"--resume: the run in {folder.path} was given {_named(had)} from Python, now {_named(given)}; "
            "go on with it as it began: hpc_fl.train(..., run_dir=..., resume=True) with the same objects"
        )
    before, now = folder.kept_config().model_dump(mode="json"), config.model_dump(mode="json")
    for path, meant in MEANT_BY_NULL.items():
        was, new = (reduce(getitem, path[:-1], tree) for tree in (before, now))
        if new.get(path[-1], meant) in (None, []) and was.get(path[-1]) == meant:
            new[path[-1]] = meant
    if config.training.executor == "auto":
        now["training"]["executor"] = before["training"]["executor"]
        now["comm"]["threads"] = now["comm"]["threads"] or before["comm"]["threads"]
    if config.training.speeds is None:  # measured at the beginning, if at all
        now["training"]["speeds"] = before["training"]["speeds"]
    if config.training.dp is not None and config.training.dp.multiplier is None and before["training"]["dp"]:
        now["training"]["dp"]["multiplier"] = before["training"]["dp"]["multiplier"]  # calibrated once
    if config.exchange.codec.name == "auto":
        now["exchange"] = before["exchange"]
    if config.data.local:  # parties are counted, not asked for, and a file may have another name
        now["parties"] = before["parties"]
        now["data"] |= {key: before["data"][key] for key in ("train", "test") if key in before["data"]}
    partitions = before["partition"]["name"], now["partition"]["name"]
    if (
        config.training.dp is not None
        and folder.predates_account()
        and partitions == ("dirichlet", "shuffle")
    ):
        now["partition"] = before["partition"]  # Older releases defaulted to dirichlet under DP-SGD too.
    fixed = {key: (before[key], now[key]) for key in now if key not in _FREE}
    fixed["evaluate.holdout"] = before["evaluate"].get("holdout"), now["evaluate"].get("holdout")
    for key, values in fixed.items():
        if values[0] != values[1]:
            where, was, new = _difference(key, *values)
            raise ConfigError(
                f"{where}: got {new!r}, but the run in {folder.path} has {was!r}; start a new run to "
                "change it"
            )
    return make_config(now)


def _difference(path: str, was: Any, new: Any) -> tuple[str, Any, Any]:
    """The first key below ``path`` that differs, and both values."""
    if isinstance(was, dict) and isinstance(new, dict) and was.get("name") == new.get("name"):
        key = next(key for key in was | new if was.get(key) != new.get(key))
        return _difference(f"{path}.{key}", was.get(key), new.get(key))
    return path, was, new


def _named(given: Sequence[str]) -> str:
    return " and ".join(f"its own {name}" for name in given) or "neither model nor data"


def agree_on_folder(
    config: Config,
    transport: Transport,
    run_dir: Path | str | None,
    resume: bool,
    given: Sequence[str],
    held: ExitStack | None,
) -> tuple[RunDir, Config]:
    """Rank 0's choice of folder, and the configuration to run there, on every rank. Every rank must call it;
    see :class:`hpc_fl.session.Session` for the arguments.
    """
    answer, config = None, with_private_partition(config, own_data="data" in given)
    if transport.rank == 0:
        folder = _choose_folder(config, run_dir, resume, held)
        chosen = continued(folder, config, given) if resume else config
        answer = json.dumps([str(folder.path.absolute()), chosen.model_dump(mode="json")]).encode()
    path, tree = json.loads(broadcast_bytes(transport, answer))
    tree["runs"] = str(config.runs)
    if tree["data"]["local"]:  # each rank has data of its own, and perhaps its own way to them
        tree["data"] = config.data.model_dump(mode="json") | {"local": True}
    return RunDir(Path(path)), make_config(tree)


def _choose_folder(
    config: Config, run_dir: Path | str | None, resume: bool, held: ExitStack | None
) -> RunDir:
    """The folder that was asked for, that of the run to resume, or a new one; held until ``held`` closes."""
    if run_dir is not None:
        folder = RunDir(Path(run_dir))
    else:
        folder = newest_run(config.runs, config.name) if resume else new_folder(config)
    if held is not None:
        from hpc_fl.resilience.lock import locked

        try:
            held.enter_context(locked(folder.path))
        except OSError as error:
            raise _unwritable(folder.path, error) from error
    if folder.holds_run() and not resume:
        raise ConfigError(
            f"--run-dir: {folder.path} holds a run; add --resume to go on with it, or choose another"
        )
    return folder


def how_to_go_on(config: Config, run_dir: Path | None, ranks: int, began: float) -> str:
    """After a failure: the command that goes on from the newest checkpoint of this run, as a line; empty
    where it has none. ``began``: when the run did.
    """
    from hpc_fl.resilience.layout import rounds  # with torch

    try:
        folder = newest_run(config.runs, config.name) if run_dir is None else RunDir(run_dir)
    except ConfigError:  # it failed before it had a folder
        return ""
    ours = folder.config.exists() and folder.config.stat().st_mtime >= began
    if not ours or not (found := rounds(folder.checkpoints)):
        return ""
    command = f"hpc-fl train -n {ranks} --run-dir {folder.path} --resume"
    return f"hpc-fl: to go on from round {found[-1]}, once the cause is gone: {command}\n"


def _require_same_data(versions: Path, before: Any, now: Mapping[str, Any] | None) -> None:
    """Raises :class:`ConfigError` where a run would go on with other data than those it began with, of which
    ``versions`` says what ``before`` is.
    """
    from hpc_fl.data.fingerprint import disagreement  # with numpy, which the launcher does without

    try:
        difference = disagreement({"the beginning": before, "present": now}) if before and now else ""
    except (TypeError, ValueError, KeyError, AttributeError) as error:
        difference = f"what it says of them is damaged ({error!r})"
    if difference:
        raise ConfigError(
            f"{versions}: the run began with other data: {difference}; give it the former ones, or start a "
            "new run"
        )
