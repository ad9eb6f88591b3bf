"""The run folder: its files, and the choice and the checks of a folder for a run.

::

    runs/digits-20261120-093000/
        config.yaml  versions.json  metrics.jsonl  events.jsonl  report.html  curves.png  trace.json
        model.safetensors  hpc_fl-files.json  topology.json  checkpoints/round-00000010/...  tensorboard/
        config.lock.yaml      (config.yaml as the run wrote it, against which an edit is checked)
        config.json  generation_config.json  or  adapter/     (for a model of transformers or PEFT)
"""

import json
import os
import re
import shlex
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from pydantic import BaseModel

from hpc_fl.checkpoint.migrations import (
    FORMAT,
    infer_format,
    missing_noise,
    require_known_format,
)
from hpc_fl.comm.membership_protocol import TICKET_FILE, Ticket
from hpc_fl.config import Config, dump_config, make_config
from hpc_fl.config.load import read_yaml, yaml_text
from hpc_fl.config.modes import Mode
from hpc_fl.config.stored import upgrade_config
from hpc_fl.config.yaml_loader import convert_exponents
from hpc_fl.core.filesystem import is_shared_folder, make_private_folder
from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.own_files import MODEL_RECORD, OTHER_WEIGHTS, RUN_FILES, is_run_folder
from hpc_fl.core.telemetry.jsonl import EVENTS_FILE, JsonlFile, last_record
from hpc_fl.core.versions import public_command, versions
from hpc_fl.errors import ConfigError, HpcFlError, few

_MODEL_GUARD: Final = "model_guard"
_KEEPS_VALUES_SINCE: Final = 16
"""The first format whose configuration has every value as it was written."""

GIVEN: Final = "given"
"""The key in versions.json that lists the objects ("model", "data") passed to the run from Python."""
DATA: Final = "data"
"""The key in versions.json of the data's fingerprint, which is null for local or online data."""
SITE_FILE: Final = "site.jsonl"
"""The file with a site's own records."""
NAMED_PARTIES: Final = "named parties"
"""The entry of that fingerprint which shows that the data define the parties."""
OWN_FOLDERS: Final = "own folders"
"""The key in versions.json which says that each site has kept the folder that it asked for."""
SWEEP_RUNS: Final = "[0-9]*-*/submitted.yaml"
"""The pattern of the files that make a folder a sweep's."""

_TIMESTAMP_SUFFIX: Final = re.compile(r"-\d{8}-\d{6}(-\d+)?$")
"""The timestamp suffix that :func:`new_folder` appends to a run's name."""


class RunDir:
    """The paths of the files in one run folder, and access to its stored configuration and metadata."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.config = path / "config.yaml"
        self.config_lock = path / "config.lock.yaml"
        self.versions = path / "versions.json"
        self.metrics = path / "metrics.jsonl"
        self.topology = path / "topology.json"
        self.checkpoints = path / "checkpoints"
        self.model = path / "model.safetensors"
        self.student = path / "student.safetensors"
        self.tensorboard = path / "tensorboard"

    def trace(self, rank: int | None = None) -> Path:
        """Return the path of one rank's trace file, or of the merged trace if ``rank`` is None."""
        return self.path / ("trace.json" if rank is None else f"trace-{rank:04d}.json")

    @property
    def recipe(self) -> Path:
        """The path of the fitted or declared preprocessing for tabular data."""
        return self.path / "preparation.json"

    def recipe_of(self, party: str) -> Path:
        """Return the path of the preprocessing for one party's own columns in vertical training."""
        return self.path / f"preparation-{quote(party, safe=' ')}.json"

    @property
    def releases(self) -> Path:
        """The path of the file that counts the noisy rounds started so far, across resumes."""
        return self.path / "releases.txt"

    @property
    def privacy(self) -> Path:
        """The path of the privacy account, which records every call of the noise mechanism across resumes."""
        return self.path / "privacy.json"

    def sent(self, rank: int) -> Path:
        """Return the path of a rank's audit log of the bytes that it sent."""
        return self.path / "sent" / f"{rank:04d}.jsonl"

    def output(self, name: str) -> Path:
        """Return the path for a derived file, such as the report.

        The path is in the run folder. If that is read-only, it is in the working directory, prefixed with the
        run's name.
        """
        # Root may write everywhere, but a folder that nobody else may write to is a copy to be left alone.
        writable = os.access(self.path, os.W_OK) and self.path.stat().st_mode & 0o222
        return self.path / name if writable else Path(f"{self.path.resolve().name}-{name}")

    def has_completed(self) -> bool:
        """Return whether the run's last start has reached its last round or its target."""
        reason = ""
        with suppress(OSError, HpcFlError):
            for event in JsonlFile(self.path / EVENTS_FILE):
                if event.get("event") in ("RunStarted", "RunFinished"):
                    reason = event.get("reason", "")
        return reason.startswith("completed")

    def holds_run(self) -> bool:
        """Return whether the folder contains a run, intact or damaged, that this user may enter."""
        return any(os.access(file, os.F_OK) for file in (self.config, self.metrics, self.checkpoints))

    def require_unused(self, config: Config, further: Iterable[str] = ()) -> None:
        """Raise ConfigError if a new run would replace a file here, or could not keep its own files private.

        ``further`` has patterns of the files that only this run's model adds.
        """
        if is_run_folder(self.path) and self.holds_run():
            raise ConfigError(
                f"--run-dir: {self.path} holds a run; add --resume to continue it, or choose another folder"
            )
        patterns = [*RUN_FILES, *OTHER_WEIGHTS, SWEEP_RUNS, *further]
        if config.mode is Mode.VERTICAL:
            patterns.append("scores.csv")
        taken = {str(path.relative_to(self.path)) for pattern in patterns for path in self.path.glob(pattern)}
        if is_run_folder(self.path):  # A kill has ended a run before it had its configuration.
            taken -= {self.versions.name, self.config_lock.name}
        with suppress(ConfigError):  # A worker that joins may have a copy of the ticket in its folder.
            if TICKET_FILE in taken and Ticket.read(self.path):
                taken.remove(TICKET_FILE)
        if taken:
            raise ConfigError(
                f"--run-dir: {self.path} holds {few(sorted(taken), 3)}, which the run's own files would "
                "replace or hide; choose another folder, such as a new one inside it"
            )
        with suppress(OSError):  # There is no folder yet, or the run reports that it cannot write there.
            if has_private_folder(config) and is_shared_folder(self.path):
                raise ConfigError(
                    f"--run-dir: other users share {self.path}, and only its owner may read the folder of a "
                    "run with data.local or differential privacy; choose a new folder inside it"
                )

    def protect(self, config: Config) -> None:
        """Close the folder to other users if the run is private. Raises HpcFlError if it is not writable."""
        if has_private_folder(config):
            try:
                make_private_folder(self.path)
            except OSError as error:
                raise _unwritable(self.path, error) from error

    def last_trained(self) -> float:
        """Return the Unix time of the run's newest round, or of its start if it has had none.

        The records say this, because an export, a report or a copy changes the times of the files.
        """
        for records in (self.metrics, self.path / "site.jsonl"):
            with suppress(OSError, ValueError, TypeError, LookupError):
                return float(last_record(records)["time"])
        # The records of the first formats have no time.
        files = (self.metrics, self.config, self.checkpoints)
        return next(file.stat().st_mtime for file in files if file.exists())

    @property
    def trained_config(self) -> Path:
        """The file with the configuration that the run has trained with. Older runs have only config.yaml."""
        return self.config_lock if os.access(self.config_lock, os.F_OK) else self.config

    def kept_config(self) -> Config:
        """Load the configuration with which the run has trained, whatever was typed into config.yaml since.

        Raises:
            ConfigError: If its file is missing, damaged or truncated.
        """
        return self._load_config(self.trained_config)

    def config_for_loading(self) -> Config:
        """Return :meth:`kept_config`, with any edit that says where the user's modules are now."""
        kept = self.kept_config()
        return kept.model_copy(update={"pythonpath": (self.edited_config() or kept).pythonpath})

    def edited_config(self) -> Config | None:
        """Load config.yaml, if it was edited since the run wrote it. Raises ConfigError if it is damaged."""
        with suppress(OSError):
            if self.config.read_bytes() == self.trained_config.read_bytes():
                return None
        return self._load_config(self.config)

    def began_through_json(self) -> bool:
        """Return whether the run began in a release that passed its configuration through JSON."""
        first_format = self.facts().get("format", 3)
        return isinstance(first_format, int) and first_format < _KEEPS_VALUES_SINCE

    def _load_config(self, file: Path) -> Config:
        """Load a stored configuration, which must set every key: defaults are not filled in."""
        try:
            tree = read_yaml(file)
            since = FORMAT if "format" in tree else infer_format(self.facts())
            if tree.get("format", since) in range(_KEEPS_VALUES_SINCE):
                # These releases wrote every number with a point, and text such as "1e5" without its quotes.
                tree = convert_exponents(tree, lambda number: number.text)
            config = make_config(upgrade_config(tree, file, since))
        except ConfigError as error:
            reasons = "; ".join(str(error).splitlines())
            raise ConfigError(f"the run in {self.path} cannot be resumed: {reasons}") from error

        ends_with_newline = yaml_text(file).endswith("\n")
        missing = ", ".join(_unset_keys(config))
        if not missing and not ends_with_newline:
            missing = "the end of its last line"
        if missing:
            raise ConfigError(
                f"{file}: it lacks {missing}, and resuming needs every stored key; restore the file "
                "from a copy, write into it what is missing, or start a new run"
            )
        return config

    def facts(self) -> dict[str, Any]:
        """Load the run's metadata from versions.json.

        The key :data:`GIVEN` lists the objects ("model", "data") that were passed from Python instead of
        being built from the configuration.

        Raises:
            ConfigError: If the file is missing or damaged.
        """
        try:
            facts = json.loads(self.versions.read_text())
            given = facts[GIVEN]
            resumed = facts.get("resumed", [])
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

    def predates_model_guard(self) -> bool:
        """Return whether the run was begun by a release that did not keep private rows out of the model."""
        return self.config.exists() and _MODEL_GUARD not in self.facts()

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
        require_known_format(self.versions, first_format)
        return None if first_format == FORMAT else missing_noise(self.kept_config(), first_format)

    def create(self, config: Config, facts: dict[str, Any]) -> None:
        """Create the folder and write config.yaml and versions.json. One rank calls this.

        Args:
            config: The resolved configuration.
            facts: Metadata to store with the package versions. A resumed run appends it under "resumed".

        Raises:
            HpcFlError: If the folder cannot be written, or the run began with other data.
        """
        metadata: dict[str, Any] = versions() | facts | {"format": FORMAT, _MODEL_GUARD: True}
        if self.versions.exists():
            first = self.facts()
            _require_same_data(self.versions, first, facts[DATA], config.training.ignore_label)
            metadata = first | {GIVEN: facts[GIVEN], "resumed": [*first.get("resumed", []), metadata]}
            for start in (metadata, *metadata["resumed"]):  # Format 14 and earlier have a script's arguments.
                if isinstance(start, dict) and isinstance(start.get("command"), list):
                    start["command"] = public_command(start["command"])
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            if not self.versions.exists():  # The new run has written no model yet.
                replace_durably(self.path / MODEL_RECORD, b"{}\n")
            # Write config.yaml last, so that its presence implies versions.json even after a kill.
            replace_durably(self.versions, json.dumps(metadata, indent=2).encode())
            text = _config_text(config, facts).encode()
            if self.config.exists():
                # A kill between the two then leaves an edit that this start has shown to be allowed.
                replace_durably(self.config, text)
                replace_durably(self.config_lock, text, private=not self.config.stat().st_mode & 0o044)
            else:
                replace_durably(self.config_lock, text)
                replace_durably(self.config, text)
        except OSError as error:
            raise _unwritable(self.path, error) from error


def has_private_folder(config: Config) -> bool:
    """Return whether the run's files hold what it does not disclose, such as a site's own state."""
    return config.data.local or config.training.dp is not None or config.exchange.noise is not None


def _config_text(config: Config, facts: Mapping[str, Any]) -> str:
    """Return the text of config.yaml, with a comment at each key that an object from Python has replaced.

    The values stay, so that the file loads as the configuration with which the script resumes its run.
    """
    given = facts.get(GIVEN, ())
    comments = {}
    if "data" in given:
        comments["data"] = "The data came from Python, as train(dataset=...), in place of those named here."
    if "model" in given:
        comments["model"] = "The model came from Python, as train(model=...), in place of the one named here."
    if NAMED_PARTIES in (facts.get(DATA) or {}):
        comments["partition"] = "Not used: the data came from Python with their parties."

    text = f"format: {FORMAT}\n{dump_config(config)}"
    for key, comment in comments.items():
        text = text.replace(f"\n{key}:", f"\n# {comment}\n{key}:", 1)
    return text


def _unwritable(path: Path, error: OSError) -> HpcFlError:
    """Build the error for a run folder that cannot be created or written."""
    return HpcFlError(f"{path}: cannot be written ({error.strerror}); choose another folder with --run-dir")


def _unset_keys(section: BaseModel, prefix: str = "") -> list[str]:
    """Return the dotted keys of a configuration section that were not set explicitly."""
    unset = []
    for key in type(section).model_fields:
        value = getattr(section, key)
        if key not in section.model_fields_set:
            unset.append(f"{prefix}{key}")
        elif isinstance(value, BaseModel):
            unset += _unset_keys(value, f"{prefix}{key}.")
    return unset


def new_folder(config: Config) -> RunDir:
    """Create the folder ``runs/NAME-DATE-TIME``, with a numeric suffix if that name is taken.

    Raises:
        HpcFlError: If the folder cannot be created.
    """
    stem = config.runs / f"{config.name}-{time.strftime('%Y%m%d-%H%M%S')}"
    candidate = stem
    number = 2
    while True:
        try:
            candidate.mkdir(parents=True)
        except FileExistsError:
            candidate = stem.with_name(f"{stem.name}-{number}")
            number += 1
        except OSError as error:
            raise _unwritable(candidate, error) from error
        else:
            return RunDir(candidate)


def newest_run(runs: Path, name: str | None = None) -> RunDir:
    """Return the most recently trained run under ``runs``, optionally only among those called ``name``.

    Raises:
        ConfigError: If there is no such run.
    """
    candidates = [
        path
        for path in runs.glob("*")
        if RunDir(path).holds_run() and (name is None or _TIMESTAMP_SUFFIX.sub("", path.name) == name)
    ]
    if not candidates:
        subject = "run" if name is None else f"run named {name!r}"
        raise ConfigError(f"--resume: no {subject} in {runs}; give its folder with --run-dir")
    return RunDir(max(candidates, key=lambda path: (RunDir(path).last_trained(), path.name)))


def choose_folder(
    config: Config,
    run_dir: Path | str | None,
    resume: bool,
    held: ExitStack | None,
    job: tuple[str, int] | None = None,
) -> RunDir:
    """Return the requested folder, the run to resume, or a new folder, locked until ``held`` is closed.

    See :func:`hpc_fl.checkpoint.lock.locked` for ``job``.
    """
    if run_dir is not None:
        folder = RunDir(Path(run_dir))
    else:
        folder = newest_run(config.runs, config.name) if resume else new_folder(config)
    if held is not None:
        from hpc_fl.checkpoint.lock import locked

        try:
            held.enter_context(locked(folder.path, job, is_new=run_dir is None and not resume))
        except OSError as error:
            raise _unwritable(folder.path, error) from error
    has_begun = folder.versions.exists() or is_run_folder(folder.path)  # The user's config.yaml is no run.
    if not (resume and has_begun and folder.holds_run()):
        folder.require_unused(config)
    return folder


def started_since(config: Config, run_dir: Path | None, began: float) -> RunDir | None:
    """Return the folder of the run that was started or resumed at the Unix time ``began``, if it has one."""
    try:
        folder = newest_run(config.runs, config.name) if run_dir is None else RunDir(run_dir)
    except ConfigError:  # it failed before it had a folder
        return None
    return folder if folder.config.exists() and folder.config.stat().st_mtime >= began else None


def unfinished_run(config: Config) -> RunDir | None:
    """Return the newest run with the configured name, if it has local data and has not completed."""
    with suppress(HpcFlError, OSError):  # There is no such run, or its files are damaged.
        folder = newest_run(config.runs, config.name)
        events = JsonlFile(folder.path / EVENTS_FILE)
        reasons = [
            event.get("reason", "") for event in events if event.get("event") in ("RunStarted", "RunFinished")
        ]
        if reasons and not reasons[-1].startswith("completed") and folder.kept_config().data.local:
            return folder
    return None


def resume_command(folder: RunDir, options: Sequence[str]) -> str:
    """Return the command line that resumes a run, with ``options`` that start its ranks."""
    return shlex.join(["hpc-fl", "train", *options, "--run-dir", str(folder.path), "--resume"])


def resume_hint(config: Config, run_dir: Path | None, options: Sequence[str], began: float) -> str:
    """Return a line with the command that resumes a failed run, or "" if the run has no checkpoint.

    ``options`` are those that started the ranks, and ``began`` is the run's start as Unix time.
    """
    from hpc_fl.checkpoint.layout import rounds  # with torch

    folder = started_since(config, run_dir, began)
    if folder is None or not (saved_rounds := rounds(folder.checkpoints)):
        return ""
    command = resume_command(folder, options)
    return f"hpc-fl: to resume from round {saved_rounds[-1]}, once the cause is fixed: {command}\n"


def _require_same_data(
    versions: Path, first: Mapping[str, Any], now: Mapping[str, Any] | None, ignored: int | None
) -> None:
    """Raise :class:`ConfigError` if the fingerprint in the ``first`` session's facts differs from ``now``."""
    from hpc_fl.data.fingerprint import disagreement  # imports numpy, which the launcher avoids

    before = first.get(DATA)
    try:
        if now and first.get("format", 3) < 7:  # These formats describe the inputs as rounded to float32.
            now = {key: value for key, value in now.items() if key not in ("type of x", "form of a batch")}
        elif now and before and first["format"] < 16 and before.get("type of x") == "float32":
            now = {**now, "type of x": "float32"}  # These formats rounded a table's cells for any model.
        if now and before and ignored is not None and before.get("classes") == ignored + 1:
            now = {**now, "classes": ignored + 1}  # Up to 0.12.0, the ignored label counted as a class.
        difference = disagreement({"the beginning": before, "present": now}) if before and now else ""
    except (TypeError, ValueError, KeyError, AttributeError) as error:
        difference = f"the stored fingerprint is damaged ({error!r})"
    if difference:
        raise ConfigError(
            f"{versions}: the run began with other data: {difference}; use the original data, or start a "
            "new run"
        )
