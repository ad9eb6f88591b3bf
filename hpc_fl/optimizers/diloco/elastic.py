"""DiLoCo whose islands can be lost and can join. :mod:`hpc_fl.optimizers.diloco` has the whole schedule.

A *generation* is one group of islands, which lasts until an island is lost or joins. A *commit* is a copy of
the outer state in memory, from which the next generation continues. The *journal* holds this island's updates
that are still in flight, so that they can be sent again. In a *roll call*, the islands vote on what they do.
"""

from __future__ import annotations

import atexit
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NoReturn

import torch
from torch import Tensor

from hpc_fl.checkpoint.store import Snapshot
from hpc_fl.comm import runtime
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.guard import ELASTIC_LOOPS
from hpc_fl.comm.launchers import started_by
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.state import party_substates
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.elastic.loop import Attempt, run_elastic
from hpc_fl.elastic.membership.base import Membership, RunEndedError
from hpc_fl.elastic.membership.ulfm import UlfmMembership
from hpc_fl.elastic.replicas import Found, Replicas
from hpc_fl.elastic.scripts import admit, describe_tensors, exit_for, stop_together
from hpc_fl.errors import ConfigError, DeadRanksError, TransportError, listed
from hpc_fl.optimizers.diloco.across_islands import digest
from hpc_fl.optimizers.diloco.exchange import close_exchange, own_transport
from hpc_fl.optimizers.diloco.island import Island
from hpc_fl.optimizers.diloco.journal import Journal, JournaledStreams, RevertibleShard
from hpc_fl.optimizers.diloco.optimizer import DiLoCo
from hpc_fl.optimizers.diloco.words import DILOCO

_OPTIONS: Final = ("every", "lr", "momentum", "nesterov", "local", "fragments", "delay", "blend", "offload")


class _FinishedError(Exception):
    """Ends a recovery that is not needed: an island was lost only after all had the final model."""


@dataclass(eq=False)
class ElasticDiLoCo(DiLoCo):
    """A :class:`DiLoCo` that continues when islands are lost, and takes in new ones.

    It takes the options of :class:`DiLoCo`. Start the script with ``hpc-fl run --elastic``.

    Each island is one process. Recovery happens inside :meth:`step` and :meth:`finish`: an interrupted outer
    step is repeated with the survivors, whose models, inner optimisers and data positions stay as they are. A
    lost island's error-feedback residual is dropped. An uncaught exception loses only its own island.

    In a joiner or spare, the constructor returns once the worker has entered the group, with the global
    model, the outer momentum and ``steps`` of the others. **The loop must therefore run on** ``steps``, and
    it must use no collectives of its own. A spare that is never needed exits there with code 0.

    Raises:
        ConfigError: If the model is distributed by DDP or FSDP2, the launcher ends all ranks when one dies,
            or the run refuses a joiner's model or options. See also :class:`DiLoCo`.
        RunStopped: From any method, if the launcher or too many islands are lost. The model is then the last
            committed global model, and :meth:`state_dict` returns the matching state.

    Example:
        ```python
        outer = ElasticDiLoCo(model, every=30)
        while outer.steps < 3000:
            loss(model, next(batches)).backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
        outer.finish()
        ```
    """

    def __post_init__(self) -> None:
        self._revertible = RevertibleShard(self.model, offload=self.offload)
        self._prepare_diloco(self._revertible)
        island = self._island
        if any(group.size() > 1 for group in (*island.replica_groups, *island.shard_groups)):
            raise ConfigError(
                "ElasticDiLoCo: the model is distributed by DDP or FSDP2, whose process group cannot outlive "
                "a rank. Make each island one process, or use DiLoCo and resume from checkpoints."
            )

        self._island = Island()
        self._replicas = Replicas(0)
        self._journal = Journal()
        self._ahead = 0
        """The last step that any island had completed at the last recovery."""
        self._attempt: Attempt | None = None
        self._unfinished = False
        """Whether the current step has yet to exchange its fragments."""
        self._merged = False
        """Whether this island has the generation's final model."""
        self._ended = False
        """Whether this island has left the run."""

        self._membership = self._enter()
        self._recover()
        ELASTIC_LOOPS.add(id(self))

    def _enter(self) -> Membership:
        """Join the run: through the launcher's ticket if there is one, or else through fault-tolerant MPI."""
        if (ticket := Ticket.from_environment()) is None:
            ranks = own_transport(self.comm, DILOCO)
            if ranks.size > 1 and started_by() is not None and not runtime.ulfm():
                raise ConfigError(
                    "ElasticDiLoCo: this launcher ends all ranks when one dies. Start the script with hpc-fl "
                    "run --elastic, or use DiLoCo."
                )
            return UlfmMembership(ranks)
        if self.comm is not None:
            raise ConfigError("ElasticDiLoCo: comm: the islands are the workers of the job. Leave comm out.")

        metadata: dict[str, object] = {f"option {name}": float(getattr(self, name)) for name in _OPTIONS}
        metadata["codec"] = repr(self._codec)
        metadata["option delay_compensation"] = repr(self.delay_compensation)
        metadata["model's layout"] = describe_tensors(self._shard.module.state_dict())
        metadata["number of trainable parameters"] = self._shard.numel(self._shard.parameters)
        return admit(ticket, metadata)

    @property
    def rank(self) -> int:
        """This island's number among the current ones. It can change in any :meth:`step`."""
        return self._transport.rank

    @property
    def islands(self) -> list[str]:
        """The lasting names of the current islands, by rank, such as ``worker2@node7``."""
        return list(self._islands)

    @torch.no_grad()
    def step(self) -> bool:
        """Count one inner step and exchange the fragments that are due, after recovering from any fault.

        Returns:
            Whether an outer update was applied in this step.
        """
        if self._ended:
            raise ConfigError("ElasticDiLoCo: step() was called after the run's end. Call finish() last.")
        return super().step()

    def _advance(self) -> bool:
        self._unfinished = True
        if self._membership.broken:
            self._recover()
        return self._repeated(self._meet)

    def _meet(self) -> bool:
        """Exchange and commit the current step. Return whether an update was applied. A fault repeats it."""
        if not self._unfinished:
            # The recovery has found this step committed, or has moved on to a later one.
            return True

        step = self.steps + 1
        # An island that has completed this step does not answer its roll call again.
        averaged = self._streams.meets(step) and step > self._ahead and self._agree_on_step(step)
        applied = self._exchange_fragments(step)
        newcomers = (applied or averaged) and self._commit(self._snapshot(step))

        if self._streams.sends(step):
            self._watch.mark_synchronised()
        # The step has succeeded, so a recovery must no longer take back its writes to the model.
        self._revertible.accept()
        self.steps = step
        self._unfinished = False
        if newcomers:
            self._recover()
        return applied

    def _adopt_loaded(self) -> bool:
        is_adopted = super()._adopt_loaded()
        if not is_adopted and self._has_loaded() and self._journal.absent_until >= 0:
            # A joiner's script has loaded the run's first weights over the global model.
            self._shard.write(self._shard.parameters, self._streams.agreed)
        return is_adopted

    def _make_streams(self, **parts: Any) -> JournaledStreams:
        self._journaled = JournaledStreams(self._strategy, **parts, local=self.local, journal=self._journal)
        return self._journaled

    def _wait_for_fragments(self) -> None:
        """Do nothing: these islands also call the roll before they apply a fragment."""

    def _repeated[T](self, operation: Callable[[], T]) -> T:
        """Return the result of an operation, which is repeated with the next group after each fault."""
        while True:
            try:
                return operation()
            except DeadRanksError:
                self._recover()
            except RunEndedError as ended:
                self._stop(ended)

    def _snapshot(self, step: int) -> Snapshot:
        """Return what a commit holds: the shared outer state, and this island's residuals under its name."""
        shared, residuals = self._journaled.committable()
        shared["buffers"] = self._shard.read(self._revertible.buffers)
        synchronised = set(self._shard.parameters)
        frozen = [
            name for name in self._shard.names if name in self._watch.known and name not in synchronised
        ]
        shared["frozen"] = self._shard.read(frozen)
        meta = {"islands": self.islands, "schedule": self._journaled.schedule()}
        meta |= {"parameters": self._shard.parameters, "frozen": frozen}
        return Snapshot(step, shared, {digest(self._islands[self.rank]): residuals}, meta)

    def _commit(self, snapshot: Snapshot) -> bool:
        """Commit, and return whether newcomers wait. Raises RunEndedError if the run must stop."""
        assert self._attempt is not None
        verdict = self._attempt.commit(snapshot, droppable=lambda _: True)
        self._journaled.forget_other_parameters()
        for kind, sent in self._replicas.ledger.take().items():
            self.ledger.add(kind, sent)
        if verdict.stop is not None:
            raise stop_together(self._membership, verdict.stop)
        return verdict.newcomers

    def _recover(self) -> None:
        """Enter the next generation, and restore the last commit if there is one."""
        try:
            ended = run_elastic(self._membership, self._resume, self._replicas, keep_open=True)
        except RunEndedError as error:
            ended = error
        except BaseException:
            self._leave()
            raise
        if ended is not None:
            self._stop(ended)
        atexit.unregister(self._leave)
        atexit.register(self._leave)  # It must run before the new generation's own exit handler.

    @torch.no_grad()
    def _resume(self, attempt: Attempt) -> RunEndedError | None:
        """Rebuild the streams for a generation and commit them. Return any reason to stop."""
        self._free()
        self._merged = False
        commit = self._replicas.locate(attempt.transport, attempt.generation)
        if commit.choice is not None:
            self._select_committed(commit.meta)
        self._connect_islands(attempt.transport, resumed=commit.choice is not None or self.state is not None)
        self._agree_on_options(self._first_strategy)
        self._attempt = attempt
        self._islands = attempt.generation.workers

        if commit.choice is None and self.state is not None:
            super().load_state_dict(self.state)
        snapshot = self._snapshot(self.steps) if commit.choice is None else self._restore(attempt, commit)
        try:
            self._commit(snapshot)
        except RunEndedError as ended:
            return ended
        self.state = None  # frees the tensors
        self._journaled.resend(snapshot.round, self.steps)
        return None

    def _select_committed(self, meta: Mapping[str, Any]) -> None:
        """Return to the parameters that were synchronised at a commit."""
        self._shard.select(meta["parameters"])
        self._watch.known = {*meta["parameters"], *meta["frozen"]}

    def _restore(self, attempt: Attempt, located: Found) -> Snapshot:
        """Load the commit, and return it as the state of the new group."""
        party = digest(self._islands[self.rank])
        streams = self._journaled
        snapshot = self._replicas.fetch(attempt.transport, located, [party])
        streams.load(snapshot.tensors, located.meta["schedule"])
        residuals = {self.rank: snapshot.parties.get(party, {})}
        for number, fragment in enumerate(streams.fragments):
            fragment.exchange.restore(party_substates(residuals, f"{number}"))

        is_new = self._islands[self.rank] not in located.meta["islands"]
        # A new island starts at the commit. So does one whose interrupted step was committed after all, and
        # it keeps that step's writes. Any other island takes back the writes of its interrupted step.
        if is_new or snapshot.round > self.steps:
            self._revertible.accept()
            self.steps = snapshot.round
            self._unfinished = False
        self._revertible.revert()

        # The survivors may have trained on since the commit. A new island joins at their latest step.
        self._ahead = int(allgather_integers(attempt.transport, self.steps).max())
        if is_new:
            self._load_global(snapshot.tensors, located.meta)
            streams.join_after(self._ahead)
            self.steps = self._ahead
        self._report(located)
        snapshot.meta = located.meta | {"islands": self.islands}
        return snapshot

    def _load_global(self, shared: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        shard = self._revertible
        shard.write(meta["frozen"], shared["frozen"])
        shard.write(shard.parameters, shared["params"])
        shard.write(shard.buffers, shared["buffers"])
        shard.accept()
        self._watch.restore()

    def _report(self, located: Found) -> None:
        assert located.choice is not None
        lost = [name for name in located.meta["islands"] if name not in self._islands]
        if lost and self.rank == 0:
            text = f"DiLoCo: continuing without {listed(lost)} from the commit of step {located.choice.round}"
            if located.choice.dropped:
                text += f"; the error-feedback residuals of {listed(located.choice.dropped)} are dropped"
            print_and_log(__name__, logging.WARNING, text)

    def _stop(self, ended: RunEndedError) -> NoReturn:
        """Leave the run, roll back to the last commit, and end the script."""
        self._leave()
        if ended.finished and self._merged:
            raise _FinishedError

        commits = [commit for commit in self._replicas.held if commit.contents is not None]
        if commits and self._attempt is not None:
            last = max(commits, key=lambda commit: commit.order)
            self._select_committed(last.meta)
            streamed_names = [name for part in self._streams.names.values() for name in part]
            # The commit synchronises other parameters than the streams. Rebuild them without other islands.
            if streamed_names != self._shard.parameters:
                self._free()
                group = self._transport  # It still tells the script which island this is.
                self._connect_islands(solo(), resumed=True)
                self._transport = group
            self._journaled.load(last.shared, [(0, 0.0)] * self.fragments)  # No fragment is due.
            self._load_global(last.shared, last.meta)
            self.steps = last.round
        raise exit_for(ended, has_state=bool(commits)) from None

    def _free(self) -> None:
        """Free the exchanges of the last generation, whose calls in flight have finished or failed."""
        if self._attempt is not None:
            for fragment in self._streams.fragments:
                with suppress(TransportError):
                    close_exchange(fragment.exchange)
                fragment.under_way = None

    def _leave(self) -> None:
        atexit.unregister(self._leave)
        if not self._ended:
            self._ended = True
            self._membership.close()

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """Return the global parameters and this island's running statistics as one float32 vector."""
        return torch.cat([self._global_parameters(), self._shard.read(self._shard.statistics)])

    @torch.no_grad()
    def finish(self) -> None:
        """Synchronise the remaining changes, load the global model and end the run.

        Every island must call this. Afterwards ``rank`` 0 is a survivor, and spares exit.
        """
        if self._ended:
            raise ConfigError("ElasticDiLoCo: finish() was called after the run's end. Call it once.")
        with suppress(_FinishedError):
            self._finish()
        ELASTIC_LOOPS.discard(id(self))
        self._leave()

    def _merge_or_wait(self, steps: int, *, own_model: int) -> int:
        # A recovery has moved ``steps``: this island was stalled, and has woken up after the others went on.
        if self.steps != steps:
            raise RunEndedError("the other islands finish without this one", 0, finished=True)
        step = super()._merge_or_wait(steps, own_model=own_model)
        if not step:
            self._merged = True
            self._membership.finish()
        return step

    def _load_final_model(self) -> None:
        self._revertible.remember(self._revertible.buffers)  # A FlatModel loads them without the shard.
        super()._load_final_model()

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of the outer state, with which any number of islands can resume through ``state``.

        Any island may call this alone. It waits for the fragments in flight, and leaves out the residuals.
        """
        return self._copies(self._repeated(self._shared_state))

    def _shared_state(self) -> dict[str, Tensor]:
        return self._streams.shared_state()  # A recovery replaces the streams.

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Raise ConfigError, because a joiner could not take part. Pass ``state`` to the constructor."""
        raise ConfigError("ElasticDiLoCo: load the model first, and pass the saved state as `state`.")

    def close(self) -> None:
        """Free all resources. On the store backend, an island that has not finished then counts as lost."""
        self._watch_start(None)
        self._leave()
        self._free()
        self._attempt = None
