"""Refuses a run that would lose something in its folder, once its model and its checkpoint are known."""

from __future__ import annotations

from contextlib import suppress

from hpc_fl.checkpoint.agreement import all_problems
from hpc_fl.checkpoint.model_folder import ModelFolder
from hpc_fl.checkpoint.pretrained import ADAPTER, CONFIG
from hpc_fl.checkpoint.store import MODEL
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import FOLDERS
from hpc_fl.config.accept import TEST_ROWS_IN_TRAINING, how_to_accept
from hpc_fl.core.telemetry.events import CheckpointWritten
from hpc_fl.core.telemetry.jsonl import EVENTS_FILE, JsonlFile
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.plan.data.data_privacy import split_rule
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.saving.pretrained import has_adapters, is_pretrained
from hpc_fl.engine.session.storage import Storage, resized_parties
from hpc_fl.errors import ConfigError, HpcFlError


def require_no_loss(storage: Storage, context: RunContext, *, resume: bool) -> None:
    """Raise ConfigError on every rank if the run would lose something in its folder (collective)."""
    problem = ""
    if storage.keeps_files:
        folder = storage.folder
        try:
            if resume and folder.holds_run():
                _require_resumable(folder, has_state=storage.snapshot is not None)
            else:
                folder.require_unused(context.config, _model_files(folder, context))
        except ConfigError as error:
            problem = str(error)
    problem = problem or _changed_split(storage, context)
    transport = declare(context.world, FOLDERS)
    if problems := all_problems(transport, problem, f"rank {transport.rank} cannot use its run folder"):
        raise ConfigError(problems)


def _changed_split(storage: Storage, context: RunContext) -> str:
    """Return a refusal if this rank would split files again that have changed since the checkpoint, or ""."""
    config = context.config
    if storage.snapshot is None or TEST_ROWS_IN_TRAINING in (*config.accept, *context.before.accepted):
        return ""
    options = config.data.options()
    holdout = options.get("holdout")
    holds_out = options.get("test") is None if holdout is None else holdout > 0
    moves_rows = not config.data.online and split_rule(config) != "content"
    if not (config.data.name in ("files", "text") and holds_out and moves_rows):
        return ""

    store = context.parties.store
    resized = resized_parties(context.parties, storage.snapshot.meta.get("samples", []))
    if not resized.intersection(store.party_ids):
        return ""
    return (
        "--resume: the files of data.train have other rows than before, so the run would hold out rows that "
        "it has trained on. Restore the files, or start a new run with data.online, which lets them grow. "
        f"{how_to_accept(TEST_ROWS_IN_TRAINING, config.accept)}"
    )


def _model_files(folder: RunDir, context: RunContext) -> list[str]:
    """Return patterns of the files that a model of transformers or PEFT adds to the folder."""
    module = context.model.module
    if not is_pretrained(module):
        return []
    if not has_adapters(module):
        return [CONFIG]
    return [ADAPTER] if (folder.path / ADAPTER).is_file() else [f"{ADAPTER}/**/adapter_*"]


def _require_resumable(folder: RunDir, *, has_state: bool) -> None:
    if not has_state and _has_had_state(folder):
        raise ConfigError(
            f"--resume: the checkpoints of the run in {folder.path} are gone, and starting again would erase "
            f"its history and its model; put them back into {folder.checkpoints}, or choose another --run-dir"
        )
    if ModelFolder(folder.path).foreign([MODEL]):
        raise ConfigError(
            f"--resume: {folder.model} is not the model that the run has written, and the run's end would "
            "replace it; move that file, and save your own models in another folder"
        )


def _has_had_state(folder: RunDir) -> bool:
    """Return whether the run got as far as a checkpoint. One that was killed before may start again."""
    with suppress(OSError, HpcFlError):
        events = JsonlFile(folder.path / EVENTS_FILE)
        if any(event.get("event") == CheckpointWritten.__name__ for event in events):
            return True
    return folder.model.exists()
