"""One run on this rank, from opening its folder to writing its report."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain
from math import ceil
from pathlib import Path

import torch
from torch import nn

from hpc_fl.checkpoint import Snapshot
from hpc_fl.checkpoint.best_round import describe_better_round
from hpc_fl.checkpoint.identity import require_same_model
from hpc_fl.checkpoint.migrations import FORMAT, migrate_checkpoint
from hpc_fl.checkpoint.model_file import write_model
from hpc_fl.checkpoint.split.original_parameters import OriginalParameters
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.gate.failures import show_own_notes
from hpc_fl.comm.runtime import StopSignals, is_torch
from hpc_fl.comm.staging import with_staging
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.data import unset_division
from hpc_fl.config.surprises import setting_warnings
from hpc_fl.core.flat import tensors_of
from hpc_fl.core.own_files import ForeignFileError
from hpc_fl.core.telemetry.events import Notice, Recorder, RunFinished, RunStarted, StagesRan
from hpc_fl.core.telemetry.gpu_clock import GpuClock
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.core.telemetry.run_warnings import begin_keeping
from hpc_fl.core.telemetry.spans import Spans, Trace
from hpc_fl.core.telemetry.units import format_bytes, format_seconds
from hpc_fl.data import DataLike
from hpc_fl.elastic.commit import SENT
from hpc_fl.elastic.rescue import remove_rescues
from hpc_fl.engine.advice.header import describe_run, header_of
from hpc_fl.engine.advice.link_saving import warn_of_full_link
from hpc_fl.engine.advice.notices import cluster_notices, model_notices, run_notices
from hpc_fl.engine.advice.residuals import residual_advice
from hpc_fl.engine.agreement.agree import agree
from hpc_fl.engine.agreement.proposal import Application
from hpc_fl.engine.assemble import make_rounds
from hpc_fl.engine.assemble.context import first_not_none
from hpc_fl.engine.assemble.data.resume import read_resume_info
from hpc_fl.engine.assemble.models.stored_frozen import load_stored_frozen
from hpc_fl.engine.assemble.run import SessionInputs, UserInputs, assemble_run
from hpc_fl.engine.assemble.training.evaluation import evaluation_notices, metric_notices
from hpc_fl.engine.assemble.training.own_models import own_model_notices
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.callbacks.group import CallbackGroup
from hpc_fl.engine.callbacks.initial_scores import InitialScores, stored_initial_scores
from hpc_fl.engine.features.choose import choose_features
from hpc_fl.engine.federation import Federation
from hpc_fl.engine.metrics import peak_megabytes
from hpc_fl.engine.outcome import Outcome
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.data.resume_info import NEW_RUN
from hpc_fl.engine.report.warned import describe_divergence
from hpc_fl.engine.rounds import Rounds
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session.audit import (
    behind_gate,
    decide_on_undeclared,
    end_set_up,
    log_set_up,
    logged,
    logged_on_error,
    make_audit_log,
)
from hpc_fl.engine.session.feature import Feature, SessionStart
from hpc_fl.engine.session.files import (
    crash_sinks,
    is_enabled,
    make_sinks,
    write_beginning,
    write_own_recipe,
    write_trace,
)
from hpc_fl.engine.session.folder_checks import require_no_loss
from hpc_fl.engine.session.recovery import FIXED_RANKS, Handover, Recovery
from hpc_fl.engine.session.result import Result, ResultWithoutModel
from hpc_fl.engine.session.storage import open_storage, size_change_warnings
from hpc_fl.engine.session.student import Student
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import HpcFlError, few
from hpc_fl.models.cnn import without_fast_layout
from hpc_fl.models.frozen_norms import release_norms
from hpc_fl.parallel.untraced.pinning import remove_hooks
from hpc_fl.training.determinism import deterministic_cudnn
from hpc_fl.training.evaluation.function import EvaluationFunction
from hpc_fl.training.evaluation.user_metrics import Metric
from hpc_fl.training.executors.function import LocalFunction
from hpc_fl.training.objectives.losses import LossFunction
from hpc_fl.training.server_function import ServerFunction


class Session:
    """One run on this rank, from opening its folder to writing its report.

    Every rank must build one with equal arguments and call :meth:`run`. The arguments are those of
    :func:`train`. In addition, ``held`` keeps the run folder locked until it is closed, ``placement``
    assigns the parties to ranks, and ``rules`` holds this rank's policy and settings. ``frozen`` passes the
    names of the parameters that callbacks have frozen from one session of a run to the next. An elastic
    worker adds its ``handover``, and its own ``features`` to those of the configuration.
    """

    def __init__(
        self,
        config: Config,
        transport: Transport,
        *,
        model: Callable[[], nn.Module] | None = None,
        dataset: DataLike | None = None,
        metrics: Mapping[str, Metric] | None = None,
        run_dir: Path | str | None = None,
        resume: bool = False,
        held: ExitStack | None = None,
        placement: PartyPlacement | None = None,
        rules: object = None,
        handover: Handover = FIXED_RANKS,
        features: Iterable[Feature] = (),
        callbacks: Iterable[Callback] = (),
        local: LocalFunction | None = None,
        evaluate: EvaluationFunction | None = None,
        loss: LossFunction | None = None,
        server: ServerFunction | None = None,
        frozen: set[str] | None = None,
    ) -> None:
        self._shown_warnings = begin_keeping()
        self._stored_warnings: set[str] = set()
        transport = behind_gate(with_staging(transport), config, run_dir, resume=resume)
        objects = {"model": model, "data": dataset}
        given = self._given = tuple(name for name, supplied in objects.items() if supplied is not None)
        self._callbacks = tuple(callbacks)
        self._frozen = set() if frozen is None else frozen
        self._handover = handover
        application = Application(
            config,
            transport,
            run_dir,
            resume,
            given,
            held,
            job=handover.job,
            resolved=handover.resolved,
            own_callbacks=bool(self._callbacks),
        )

        # 1. Agree with the other ranks on the configuration and the folder.
        with logged_on_error(transport):
            self._agreement = agreement = agree(application, rules)
        first = agreement.first  # The run folder of rank 0.
        local_path = agreement.own_folder
        agreed = agreement.config
        transport = behind_gate(transport, agreed, run_dir, resume=resume)  # Rank 0 decides on data.local.
        log_set_up(transport, agreed, local_path, first.path)
        self._trace = Trace(transport.rank) if agreed.trace else None
        self._originals = OriginalParameters()
        self._recorder = Recorder()
        # Whether this is the worker's first session, and not one after a change of an elastic group.
        self._is_first = handover.resolved is None
        self._is_start = placement is None  # Otherwise load balancing continues the run.
        self._running = False
        self._closed = False
        self._notes: list[str] = []
        if agreed.parallel.splits:
            model = self._originals.watch(model)
        with logged_on_error(transport), ExitStack() as on_failure:
            # 2. Find the state that a resumed or recovered run continues from.
            folders = (first.path, local_path) if resume else None
            self._recovery = Recovery(transport, handover, folders, private=agreed.data.local, note=self.note)
            self._before = NEW_RUN
            if resume:
                meta = self._recovery.found.meta
                self._before = read_resume_info(
                    first, RunDir(local_path), transport, agreed, meta, agreement.forbidden
                )
            decide_on_undeclared(transport, agreed, self._before.accepted, agreement.forbidden)
            if handover.has_data_of(config, agreed, self._before):
                dataset = handover.opened

            # 3. Build the parties' data, the model and the local training.
            self._features = [*choose_features(agreed), *features]
            from_python = UserInputs(
                model=model,
                dataset=dataset,
                local=local,
                evaluate=evaluate,
                loss=loss,
                server=server,
                callbacks=self._callbacks,
                schedule=config.training.schedule,
                unset=unset_division(config),
            )
            settled = SessionInputs(
                before=self._before,
                placement=placement,
                kept=handover.module,
                on_built=partial(self._load_frozen, transport.rank),
                open_data=agreement.open_data,
                min_sites=agreement.min_sites,
            )
            self.context, placed = assemble_run(
                agreed, transport, Spans(self._trace), self._features, from_python, settled
            )
            if not self._recovery.repeated:
                self._notes += [f"warning: {text}" for text in setting_warnings(config)]
            on_failure.callback(self.parties.close)
            self._model_notices = list(model_notices(placed, self.context.work.loss))
            self._untrained = placed.built.unreached
            self._disk_advice = residual_advice(placed.buffers, ceil(transport.size / transport.local_size))
            del placed  # The trial's outputs may be large.

            # 4. Build the round loop, ``self.federation``.
            self._build(metrics, resume=resume)
            self._freeze_again()
            on_failure.pop_all()  # The set-up has succeeded, so the parties stay open.

    def run(self, signals: StopSignals | None = None) -> Result:
        """Train by :meth:`Federation.run`, and write the model and the report. Every rank must call this.

        Args:
            signals: Stop signals that are already being watched. None starts watching now.

        Raises:
            HpcFlError: If too many consecutive rounds failed.
        """
        if signals is None:
            with StopSignals() as new_signals:
                return self.run(new_signals)
        with logged(self.context.world):
            return self._run(signals)

    def _run(self, signals: StopSignals) -> Result:
        transport = self.context.world
        config = self.context.config
        report = None
        if transport.rank == 0 and is_enabled(config.telemetry.report, "matplotlib"):
            from hpc_fl.engine.report import FinalReport

            report = FinalReport(self._folder.path)

        cudnn = deterministic_cudnn(self.context.model.devices, enabled=config.deterministic)
        closing_report = nullcontext() if report is None else closing(report)
        with closing_report, self._recorder, closing(self.parties), cudnn:
            self._emit_beginning()
            end_set_up(transport)
            self._running = True
            try:
                outcome = self.federation.run(signals)
            except BaseException:
                self._reset_for_next_session()
                raise
            finally:
                self.federation.rounds.halt()
            self._store_warnings(of_all_ranks=True)
            if outcome.placement is not None:
                self._reset_for_next_session()
                # Load balancing has ended this session. ``run_sessions`` continues with another one.
                hosted = ", ".join(str(len(ids)) for ids in outcome.placement)
                self._recorder.emit(Notice(f"parties move to ranks that are faster; each now has {hosted}"))
                return Result(self.federation.module, outcome, self._folder.path)
            self._write_ending(outcome, nullcontext() if report is None else report.drawing())

        own_report = None
        try:
            if report is not None:
                report.write()
            if self._site_report is not None:
                own_report = self._site_report.write()
        except ForeignFileError as error:  # The run has ended, and its model must reach the caller.
            print_and_log(__name__, logging.WARNING, f"warning: no report: {error}")
        if outcome.failure is not None:
            raise HpcFlError(outcome.failure)
        model = without_fast_layout(self.federation.module)
        student = None if self._student is None else without_fast_layout(self._student.model.module)
        kind = ResultWithoutModel if self.context.shares_nothing else Result
        return kind(model, outcome, self._folder.path, student, own_report, transport.rank)

    def _reset_for_next_session(self) -> None:
        """Remove the last party's attributes, and note what callbacks have frozen, for the next session."""
        model = self.context.model
        self.context.buffers.attributes.clear()
        frozen = {name for name, parameter in model.module.named_parameters() if not parameter.requires_grad}
        self._frozen.clear()
        self._frozen.update(frozen - model.frozen().keys())

    def _freeze_again(self) -> None:
        """Freeze what callbacks have frozen in earlier sessions. Every rank must call this."""
        frozen = self._frozen
        # A newcomer's callbacks have missed the earlier rounds. Sites do not tell what their callbacks do.
        if self._handover.has_regrouped and not self.context.config.data.local:
            by_rank = allgather_json(self.context.world, sorted(frozen))
            if self._is_first:
                frozen = frozen.union(*by_rank)
        for name, parameter in self.context.model.module.named_parameters():
            if name in frozen:
                parameter.requires_grad_(False)

    def _write_ending(self, outcome: Outcome, drawing: AbstractContextManager[None]) -> None:
        """Write the model during ``drawing``, write the trace, and emit the run's last events."""
        transport = self.context.world
        config = self.context.config
        if self.keeps_files:
            remove_rescues(self._folder.path)
        step = None if self.context.stages is None else self.context.stages.last_step()
        if step is not None:
            self._recorder.emit(StagesRan(*step))
        # The first site of an elastic run may have lost rank 0, and still expects the model.
        is_site = self.keeps_files and config.data.local and config.elastic.enabled
        has_model = self.federation.rounds.whole and not self.context.shares_nothing
        if (transport.rank == 0 or is_site) and has_model:
            with drawing:
                notice = self.federation.checkpointer.write_model(self._folder.path)
            if notice:
                self._recorder.emit(Notice(notice))
        if self._trace is not None:
            self.context.spans.take()  # This adds the last spans that ended on a busy GPU.
            write_trace(self._trace, self._folder, transport)
        summary = self._summary(outcome)
        self._recorder.emit(RunFinished(outcome.reason, outcome.rounds_done, outcome.seconds, summary))

    def _load_frozen(self, rank: int, built: BuiltModule) -> None:
        """Load the stored frozen weights on rank 0 of a resumed run, if ``checkpoint.load_frozen`` is set."""
        config = self._agreement.config
        root = self._agreement.first.checkpoints
        if config.checkpoint.load_frozen and self._before.resumed and rank == 0:
            load_stored_frozen(root, self._recovery.found.meta, config.training.buffers, self._warn, built)

    def _build(self, metrics: Mapping[str, Metric] | None, *, resume: bool) -> None:
        """Open the run's files, build its rounds, and restore the state that it continues from."""
        if gpus := [device for device in self.context.model.devices if device.type == "cuda"]:
            self.context.spans.use_clock(GpuClock(gpus))

        context = self.context
        agreement = self._agreement
        recovery = self._recovery
        self._student: Student | None = None
        if context.config.student is not None:
            self._student = Student.of(context, context.config.student)
        if not recovery.repeated:
            self._notes += [*run_notices(context), *self._model_notices]
            self._notes += cluster_notices(context)

        storage = open_storage(
            context,
            agreement.first.path,
            agreement.own_folder,
            self.note,
            recovery,
            self._disk_advice,
            resume=resume,
        )
        if self._is_start and not recovery.repeated:
            require_no_loss(storage, context, resume=resume)
        if storage.keeps_files:
            storage.folder.protect(context.config)
        self._folder = storage.folder
        self.keeps_files = storage.keeps_files
        if storage.snapshot is not None:
            loads = context.config.checkpoint.load_frozen
            require_same_model(
                context.identity, storage.snapshot, storage.checkpoints, context.world, load_frozen=loads
            )
            self.context = context = replace(context, continues=True)
            if context.scorer is not None and (initial := stored_initial_scores(storage.snapshot.meta)):
                context.scorer.resume(initial)

        rounds = make_rounds(context, metrics)
        warn_of_full_link(context)
        if not recovery.repeated:
            self._notes += [*evaluation_notices(context), *own_model_notices(context, rounds.own_test)]
            self._notes += metric_notices(rounds.metrics)
        if self._handover.cleanup is not None:
            self._handover.cleanup.callback(self._discard, rounds)
        self.federation = self._make_federation(
            SessionStart(context, storage, recovery, resume, self._warn), rounds
        )
        if storage.snapshot is not None:
            self._resume(storage.snapshot)

    def _discard(self, rounds: Rounds) -> None:
        """Free the threads and files of a session whose generation has ended."""
        self.parties.close()
        self._recorder.close()
        if self.context.stages is None:  # The next session uses the module, but not its flat buffer.
            self.context.model.release()
        # MPI could wait for a dead rank while it frees a shared-memory window.
        if not self._closed and is_torch(self.context.world):
            rounds.close()

    def _make_federation(self, start: SessionStart, rounds: Rounds) -> Federation:
        """Write the run's first files, and build the round loop with its callbacks and its recorder."""
        context = start.context
        storage = start.storage
        folder = storage.folder
        recovering = start.recovery.repeated
        for feature in self._features:
            feature.load_stored_state(start)
        privacy = context.accountant
        limits = self._agreement.make_limits(context, start.rounds_done, self._handover.cleanup)

        if storage.keeps_files and not (recovering and folder.config.exists()):
            write_beginning(folder, context, self._given)
            for feature in self._features:
                feature.write_beginning(folder, context)
        write_own_recipe(folder, context.parties)

        before_users = [feature.callback_before_users(start) for feature in self._features]
        sinks = []
        if context.world.rank == 0:
            sinks = make_sinks(folder, context.config, start.keep_records_until, recovering=recovering)
        elif context.config.telemetry.mlflow and not context.config.elastic.enabled:
            sinks = crash_sinks(folder)
        self._site_report = self._agreement.make_own_report(
            context, folder, keeps_files=storage.keeps_files, after_round=start.keep_records_until
        )
        if self._site_report is not None:
            sinks.append(self._site_report)
        self._recorder = Recorder(sinks)

        audit = make_audit_log(folder, context, privacy)
        score_sharing = self._agreement.make_score_sharing(context, folder)
        recovered = start.recovery.describe(start.rounds_done)
        last = [feature.callback_after_users(context, rounds, recovered) for feature in self._features]
        in_order = (
            privacy,
            limits,
            audit,
            score_sharing,
            self._site_report,
            *before_users,
            *self._callbacks,
            *last,
        )
        callbacks = [callback for callback in in_order if callback is not None]
        loop = first_not_none(feature.federation_class for feature in self._features) or Federation
        federation = loop(
            context, rounds, storage.checkpoints, self._recorder, callbacks, regrouped=recovering
        )
        # The rounds call the hooks that act inside a round, and the loop calls the others.
        rounds.callbacks = CallbackGroup([*rounds.callbacks.members, *self._callbacks])
        return federation

    def _resume(self, snapshot: Snapshot) -> None:
        """Migrate a checkpoint to today's format and continue from it."""
        if self._before.other_arithmetic and snapshot.format < FORMAT and not self._recovery.repeated:
            self.note(
                "this run began with a release before 0.8.0, and continues with today's arithmetic, so its "
                "further rounds may differ from those of that release"
            )
        if snapshot.format == 1:  # its migration computes with the tensors
            snapshot = snapshot.materialized()
        migrate_checkpoint(snapshot, self.context.model)
        self.federation.restore(snapshot, self._warn)
        if not self.context.config.data.online:
            self._notes += size_change_warnings(self.parties, snapshot.meta.get("samples", []))
        # A commit knows the bytes that were sent so far. Otherwise rank 0 adds up the earlier records.
        if SENT in snapshot.meta:
            self.federation.records.sent = snapshot.meta[SENT]
        elif self.context.world.rank == 0:
            earlier_records = JsonlFile(self._folder.metrics)
            self.federation.records.sent = sum(record.get("bytes_total", 0) for record in earlier_records)

    @property
    def folder(self) -> Path:
        """The run folder of this rank."""
        return self._folder.path

    @property
    def parties(self) -> Parties:
        """The parties' sizes and placement, and the samples of those that this rank hosts."""
        return self.context.parties

    def _warn(self, text: str) -> None:
        """Record a warning: at once during the rounds, otherwise when the run begins."""
        if self._running:
            self._recorder.emit(Notice(f"warning: {text}"))
        else:
            self.note(f"warning: {text}")

    def _store_warnings(self, *, of_all_ranks: bool) -> None:
        """Store the warnings that were shown without an event. With ``of_all_ranks``, this is collective."""
        world = self.context.world
        if gate_of(world) is not None:  # A site's warnings may describe its data, and stay on its console.
            return
        by_rank = allgather_json(world, self._shown_warnings) if of_all_ranks else [self._shown_warnings]
        self._stored_warnings |= self.federation.rounds.emitted_warnings
        for text in chain(*by_rank):
            if text not in self._stored_warnings:
                self._stored_warnings.add(text)
                self._recorder.emit(Notice(f"warning: {text}", was_shown=True))

    def note(self, line: str) -> None:
        """Add a notice that is shown and recorded when the run begins."""
        self._notes.append(line)

    def _summary(self, outcome: Outcome) -> dict[str, str]:
        """Train the student, if any, and return the rows of the final table. Every rank must call this."""
        peak = f"{peak_megabytes(self.context.world):.0f} MB"
        summary = self.federation.records.savings() | {"peak memory of a rank": peak}
        summary |= self.federation.rounds.finish(self._folder.path)
        if self._student is not None:
            scores = self._student.learn(self.federation.module)
            score = f"loss {scores.loss:.4f}"
            if scores.accuracy is not None:
                score = f"accuracy {scores.accuracy:.4f}"
            summary["student"] = f"{score}, {self._student.model.n:,} of {self.context.model.n:,} numbers"
            if self.context.world.rank == 0:
                write_model(tensors_of(self._student.model.module), self._folder.student)
        summary |= self.federation.callbacks.summary()
        if self.context.world.rank == 0 and (better_round := describe_better_round(self._folder.path)):
            summary["best round"] = better_round
        if self.keeps_files and (divergence := describe_divergence(self._folder.metrics)):
            summary["diverged"] = divergence
            self._warn(f"the run diverged: {divergence}")
        if outcome.reached is not None:
            took = f"{format_seconds(outcome.elapsed)}, {format_bytes(outcome.bytes_sent)} sent"
            summary["ended"] = f"{outcome.reached}: round {outcome.rounds_done}, {took}"
        return summary

    def close(self) -> None:
        """Free the run's resources and hand the module over to the caller. Every rank must call this."""
        self.federation.rounds.close()
        self._closed = True
        remove_hooks(self.context.model.module)
        remove_hooks(self.federation.module)  # An ensemble holds copies.
        self.federation.checkpointer.release()
        self._originals.restore(self.context.model.module)
        release_norms(self.context.model.module)
        if self._student is not None:
            self._student.model.release()

    def _emit_beginning(self) -> None:
        """Emit the start event and the notices collected so far."""
        config = self.context.config
        done = self.federation.round
        size = self.context.world.size
        if done >= config.rounds:
            self._notes.append(
                f"all {config.rounds} rounds are done already: ask for more with rounds={config.rounds * 2}"
            )

        model = self.context.model
        facts = describe_run(self.context)
        if self._untrained:
            facts["untrained"] = f"{few(self._untrained)} (the loss does not use that head's output)"
        facts |= self.federation.header_lines()
        n = int(model.share.together(torch.tensor([model.n])))  # Each rank of a party has its own layers.
        monitor = self.federation.monitor if config.evaluate.monitor else None
        self._recorder.emit(
            RunStarted(
                config.title(data_from_python="data" in self._given),
                self._folder.path,
                size,
                config.parties,
                n,
                done + 1,
                config.rounds,
                facts,
                self._recovery.repeated,
                header_of(self.context, facts),
                None if monitor is None else (monitor.key, monitor.sign),
            )
        )

        if not done:
            initial = self.federation.callbacks.find(InitialScores)
            if initial and initial.scores:
                self._notes.append(f"before the first round: {initial.describe()}")
        for note in self._notes:
            self._recorder.emit(Notice(note))
        self._store_warnings(of_all_ranks=False)
        recipe = self.parties.recipe
        if self._is_first:
            show_own_notes(self.context.world, self.parties.notes, () if recipe is None else recipe.remarks)
        self._notes.clear()
