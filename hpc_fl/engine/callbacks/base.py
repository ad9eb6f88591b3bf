"""The interface through which optional features join the round loop."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.checkpoint import Snapshot
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.context import Round
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.executor import StepHook, Trained

if TYPE_CHECKING:  # The rounds package imports this module.
    from hpc_fl.engine.rounds.registry import StateRegistry

PartyPlacement = tuple[Sequence[int], ...]
"""The ids of the parties that each rank hosts."""


@dataclass(kw_only=True)
class PendingCheckpoint:
    """The loop's plan for a checkpoint. Callbacks may set ``due`` and ``stop``, alike on all ranks.

    Attributes:
        due: Whether the checkpoint is written. A callback can add one, but cannot cancel a scheduled one. The
            loop may write a timed checkpoint (``checkpoint.seconds``) although none is due.
        best: Whether the checkpoint was due from the outset and has the best score so far.
        continues: Whether the run would train another round.
        is_start: Whether the loop has only just started or resumed, and has not trained yet.
        prepare_commit: Calls every :meth:`Callback.before_commit`, and returns the state that the next round
            depends on and the bytes that all ranks have sent (collective). Elastic runs commit that state.
        stop: A reason to write the checkpoint and interrupt the run, as a signal does. It is ignored unless
            the run ``continues``.
    """

    due: bool
    best: bool
    continues: bool
    is_start: bool
    prepare_commit: Callable[[], tuple[Snapshot, int]]
    stop: str | None = None


class Callback:
    """The base class of code that joins the round loop. Override the hooks that you need.

    Every rank must have the same callbacks in the same order. Every rank calls every hook, so a hook may
    communicate, and a hook that steers the run must give one answer on all ranks. The exceptions are
    :meth:`step_hook` and :meth:`on_trained`, which concern the rank's own parties, and :meth:`metrics`, which
    only rank 0 calls.

    ``round_`` numbers the rounds from 0, while ``rounds_done`` and the records count completed rounds. The
    hooks run in this order::

        register_state
        restore_meta, on_resume                         (only when the run resumes)
        around_checkpoint
        for each round:
            before_round
            step_hook, on_trained, after_server_step    (not with gossip, streaming or vertical learning)
            after_round, failure
            after_evaluation, final_scores              (only in evaluated rounds, and in the last one)
            on_interrupt                                (only if a stop needs a further evaluation)
            after_record, metrics
            around_checkpoint
                before_commit                           (only in elastic runs)
                checkpoint_meta                         (only in rounds that are saved or committed)
            after_checkpoint                            (only after scheduled checkpoints)
        after_run, summary

    An elastic run or load balancing may rebuild the loop, which then starts again at ``register_state``.

    Between evaluations and checkpoints, a rank of a gossip run waits only for its neighbours. A callback with
    :meth:`around_checkpoint` makes all ranks meet in every round instead. So does one with
    :meth:`after_round`, :meth:`after_record` or :meth:`metrics`, unless it sets :attr:`may_run_late`.

    Example::

        class StopAtLoss(Callback):
            def __init__(self, target: float) -> None:
                self.target, self.reached = target, False

            def after_evaluation(self, scores: Scores) -> None:
                self.reached = scores.loss <= self.target

            def stop_reason(self) -> str | None:
                return f"loss {self.target} reached" if self.reached else None
    """

    may_run_late: ClassVar[bool] = False
    """Whether ``after_round``, ``after_record`` and ``metrics`` may run when later rounds have trained.

    They then run for each round in order, when the ranks of a gossip run next meet.
    """

    allows_step_ahead: ClassVar[bool] = False
    """Whether ``step_hook`` and ``on_trained`` still work if parties start ahead of the global model.

    Either hook otherwise turns step-ahead error feedback off. Under it, ``params + trained.update`` is not a
    party's model, and a step hook's ``received`` is not the global model.
    """

    def register_state(self, registry: StateRegistry) -> None:
        """Register the callback's tensors, so that checkpoints save them and a resume restores them.

        Args:
            registry: The run's state. For plain values, :meth:`checkpoint_meta` is simpler.
        """

    def checkpoint_meta(self) -> Mapping[str, Any]:
        """Return the entries to add to a checkpoint's metadata.

        Returns:
            JSON values that are equal on all ranks. The loop and all callbacks share one set of keys, so
            choose distinctive ones.
        """
        return {}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        """Load the entries of :meth:`checkpoint_meta` when the run resumes.

        Args:
            meta: The checkpoint's whole metadata. It lacks the entries of a callback that the run did not
                have when it wrote the checkpoint.
        """

    def on_resume(self, rounds_done: int) -> None:
        """Run after :meth:`restore_meta`, before the checkpoint's tensors are restored.

        Args:
            rounds_done: The number of rounds that the checkpoint has completed.
        """

    def before_round(self, round_: int) -> None:
        """Run at the start of a round, before its cohort is drawn.

        This hook may freeze or unfreeze a layer that was built trainable. Neither a server optimiser nor a
        codec moves a frozen layer. Parties that train in the background follow up to two rounds later.

        Args:
            round_: The round's number, from 0.
        """

    def step_hook(self) -> StepHook | None:
        """Return a hook that acts in this round's local steps, after the strategy's hook.

        This may be called more than once in a round.

        Returns:
            The hook, or None to leave local training unchanged.
        """
        return None

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        """Inspect B parties of this rank that have finished local training, before their updates are encoded.

        The number of calls differs between ranks, so this must not communicate.

        Args:
            trained: The parties' ids, updates and losses. Its memory is reused, so clone what you keep.
            params: The global model as a flat vector (n,). Do not change it.
            weights: Each party's weight (B,) in the aggregate.
        """

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        """Inspect or change the new global model. This is skipped in a round in which no update counted.

        Args:
            params: The global model as a flat vector (n,). Change it in place, identically on every rank.
            round_: The round's number, its cohort and the parties whose updates counted.
        """

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        """Run when the round's exchange and server step are done, before any evaluation.

        Args:
            round_: The round's number, from 0.
            cohort: The ids of the round's parties, on all ranks.
            result: The outcome of the exchange, with the mean training loss and the excluded parties.
        """

    def after_evaluation(self, scores: Scores) -> None:
        """Receive the scores of the round that has just ended.

        Args:
            scores: The evaluation, which takes place every ``evaluate.every`` rounds and in the last round.
                Under compressed gossip, ``scores.estimated`` may be set. If a callback then has a
                :meth:`stop_reason`, this hook runs again with the round's exact scores.
        """

    def on_interrupt(self, scores: Scores) -> None:
        """Receive the scores of a round that is evaluated only for a stop by a signal or the time limit.

        Args:
            scores: The evaluation. An uninterrupted run lacks it, so it must not affect later rounds.
        """

    def final_scores(self, scores: Scores) -> Scores:
        """Add to the last scores of a completed run. An interrupted or failed run skips this.

        Args:
            scores: The last evaluation, with the additions of earlier callbacks.

        Returns:
            The scores for the last record and for the run's outcome.
        """
        return scores

    def metrics(self) -> Mapping[str, Any]:
        """Return the entries to add to the round's record in metrics.jsonl.

        Only rank 0 calls this, so it must not communicate.

        Returns:
            JSON values by name. An entry replaces a standard entry of that name.
        """
        return {}

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        """Run when the round has been measured, before its record is written.

        Args:
            rounds_done: The number of completed rounds, including this one.
            bytes_sent: The bytes that this rank has sent in the round, by kind.
        """

    def around_checkpoint(self, checkpoint: PendingCheckpoint) -> AbstractContextManager[None]:
        """Wrap the loop's checkpoint step, which runs at the start and after every round's record.

        Args:
            checkpoint: The loop's plan. Change it on entering the context to ask for a checkpoint or a stop.

        Returns:
            A context manager, inside which the loop writes the checkpoint if one is due.
        """
        return nullcontext()

    def before_commit(self) -> None:
        """Run in an elastic run before each commit, when the round's record has been written."""

    def after_checkpoint(self) -> PartyPlacement | None:
        """Run after each checkpoint that ``checkpoint.every`` schedules, unless the run ends with it.

        Returns:
            None to continue, or the party ids of each rank to restart from the checkpoint with them.
        """
        return None

    def stop_reason(self) -> str | None:
        """Complete the run before its last round, as early stopping does.

        The loop asks before the first round and several times in each round, so this must not communicate or
        change any state.

        Returns:
            The reason, which becomes ``Outcome.reached``, or None to continue.
        """
        return None

    def failure(self) -> str | None:
        """End the run as failed, once the round is evaluated and saved. This must not communicate.

        Returns:
            Why the run cannot continue, which becomes the message of an ``HpcFlError``, or None.
        """
        return None

    def after_run(self) -> None:
        """Run when the loop has ended without an exception and background training has stopped."""

    def summary(self) -> Mapping[str, str]:
        """Return the rows to add to the table at the end of the run, as texts by label."""
        return {}
