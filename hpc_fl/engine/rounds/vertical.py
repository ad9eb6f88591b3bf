"""Vertical federated learning: rounds in which the parties have different features of the same samples.

Each party trains the layers over its own columns. A step is

    h = sum_p tower_p(x_p)                (batch, width): what the parties send to the label owner
    loss(top(h), targets)                 at the label owner, who sends d loss / d h back
    each party backpropagates through its tower, and takes a step with any optimiser

In a linear model, a tower holds the weights of its columns and the top holds the bias.

Hardy, Henecka, Ivey-Law, Nock, Patrini, Smith, Thorne: Private Federated Learning on Vertically Partitioned
Data via Entity Resolution and Additively Homomorphic Encryption, 2017; here the sums are not encrypted.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.checkpoint.lazy import copy_into
from hpc_fl.comm.control import allgather_integers, broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import ACTIVATIONS, VERTICAL_RESULTS
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.core.flat.segments import as_real
from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.rng import key
from hpc_fl.core.slots import cast_input
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.data.people import known_people
from hpc_fl.data.source import Int64Array, Source
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.rounds.rounds import Rounds, TrainedRound
from hpc_fl.errors import CheckpointError
from hpc_fl.exchange import ExchangeResult, Transforms
from hpc_fl.exchange.activations import Activations
from hpc_fl.models.towers import as_towers
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.training.batching.batches import plan_batches
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.evaluation.measure import lie_in_unit_range, read_samples, score_terms, scores_of
from hpc_fl.training.evaluation.targets import Target, score_targets
from hpc_fl.training.executor import LocalWork, step_count
from hpc_fl.training.objectives.losses import Loss, batch_loss
from hpc_fl.training.seeding import Stream

_TOWER, _TOP = "tower", "top"
"""The checkpoint prefixes of a party's tower, and of the label owner's layers after the sum."""


@dataclass(frozen=True)
class LocalColumns:
    """The additions of a run in which no rank has all columns.

    Attributes:
        asked: This site's features of the samples without a target.
        answer: Writes the model's outputs for those samples into the run folder, and describes the file.
    """

    asked: Tensor
    answer: Callable[[Tensor, Path], str]


@dataclass(kw_only=True, eq=False)
class VerticalRounds(Rounds):
    """Trains one tower for each party and the label owner's top; see :class:`Rounds`.

    Attributes:
        parties: The number of parties on all ranks.
        columns: The features of each hosted party.
        store: The hosted parties' training samples.
        work: The batches, optimiser and loss.
        transport: The ranks.
        ledger: Counts the bytes that are sent.
        test: The test samples, of which each rank reads only its own features.
        judge: The label owner's rank. The label owner is the first party there.
        codec: Encodes activations and gradients.
        transforms: Applied to the activations of every party but the label owner.
        measured_by: The loss for evaluation, if it is not the training loss.
        targets: The table's targets, for further scores.
        apart: Set if each party's samples hold only its own columns. Its layers then stay with it, and
            ``params`` are zeros. Otherwise ranks join all layers for checkpoints.
        mechanism: Adds noise to those activations. No epsilon follows from it.
    """

    parties: int
    columns: Sequence[Int64Array]
    store: PartyStore
    work: LocalWork
    transport: Transport
    ledger: Ledger
    test: Source
    judge: int = 0
    codec: Codec | None = None
    transforms: Transforms | None = None
    measured_by: Loss | None = None
    targets: Sequence[Target] = ()
    apart: LocalColumns | None = None
    mechanism: GaussianMechanism | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self._results = declare(self.transport, VERTICAL_RESULTS)
        device = self.model.device
        self._towers_model = as_towers(self.model.module)
        self._towers = {
            party: self._towers_model.tower(party, columns).to(device)
            for party, columns in zip(self.hosted, self.columns, strict=True)
        }

        # The label owner holds the top, and exchanges activations with every other rank that hosts a party.
        owns_labels = self.transport.rank == self.judge
        self._top = self._towers_model.own_top().to(device) if owns_labels else None
        hosting_ranks = np.flatnonzero(allgather_integers(self._results, len(self.hosted))).tolist()
        others = [rank for rank in hosting_ranks if rank != self.judge]
        transforms = self.transforms or Transforms()
        link = declare(self.transport, ACTIVATIONS)
        self._link = Activations(
            link, self.ledger, self.judge, others, self.codec, transforms, self.mechanism
        )
        self._label_owner = self.hosted[0] if owns_labels else None

        self._x = [self._own_features(self.store[party][0], place) for place, party in enumerate(self.hosted)]
        x, self._test_y = read_samples(self.test, np.arange(len(self.test)), device)
        self._test_x = [self._own_features(x, place) for place in range(len(self.hosted))]

        self.registry.add_tensor("params", self._gather_params, partial(copy_into, self.params))
        self.registry.add_parties(_TOWER, self._tower_states, self._restore_towers)
        self.registry.add_parties(_TOP, self._top_state, self._restore_top)
        self._register_transforms(transforms)

    def _own_features(self, x: Tensor, place: int) -> Tensor:
        """Select the features of the ``place``-th hosted party, in the dtype of its tower."""
        x = x.flatten(1) if self.apart else x.flatten(1)[:, self.columns[place]]
        return cast_input(self._towers[self.hosted[place]], x)

    @property
    def _local_modules(self) -> list[nn.Module]:
        """The modules that this rank trains."""
        return [*self._towers.values(), *([] if self._top is None else [self._top])]

    @property
    def _ranks(self) -> Transport:
        return self._results

    def train_round(self, round_: int) -> TrainedRound:
        # Copy this rank's layers, so that a round that diverges can be undone.
        before = {
            party: {name: tensor.clone() for name, tensor in state.items()}
            for party, state in self.registry.party_state().items()
        }
        with self.spans("train"):
            loss = self._train(round_) if self.hosted else 0.0

        # Sum over the ranks. Only the label owner's rank contributes a loss and a number of samples.
        finite = np.isfinite(loss) and all(
            param.isfinite().all() for part in self._local_modules for param in part.parameters()
        )
        samples = len(self.store[self.hosted[0]][1]) if self._top is not None else 0
        reported_loss = 0.0 if self._top is None or not finite else loss
        # The first number is unused, and keeps the size that the sites' audit logs show.
        totals = torch.tensor([0, not finite, reported_loss, samples], dtype=torch.float32).double()
        self._results.allreduce(totals)
        _, diverged, loss, samples = totals.tolist()
        if diverged:
            self.registry.restore_parties(before)

        cohort = self.cohort(round_)
        mixed = ExchangeResult(
            buffers={},
            weight=0.0 if diverged else samples,
            loss=torch.nan if diverged else loss,
            parties=self.parties,
            left_out=(),
            dense_bytes=0,
            counted=() if diverged else cohort,
        )
        return cohort, mixed

    def _train(self, round_: int) -> float:
        """Train for one round. Return the mean loss on the label owner's rank, and 0 on the others."""
        work = self.work
        total = torch.zeros((), dtype=torch.float64, device=self.model.device)
        samples = len(self._x[0])
        # All ranks plan as party 0, so that they draw the same rows.
        plan = plan_batches(step_count(work), np.array([samples]), [0], work.seed, round_)
        leaves = [param for part in self._local_modules for param in part.parameters() if param.requires_grad]
        optimizer = work.optimizer.stepper(leaves, work.optimizer.learning_rate(round_)) if leaves else None
        for part in self._local_modules:
            part.train()

        batch_rows = plan.rows_on(self.model.device)
        for step in range(len(plan.rows)):
            stream = key(work.seed, Stream.LOCAL, round_, step)
            total += self._backward_batch(batch_rows(step), stream, round_ * len(plan.rows) + step)
            if optimizer is not None:
                work.optimizer.set_rate(optimizer, round_, step)
                optimizer.step()
            for leaf in leaves:
                leaf.grad = None
        return total.item() / max(1, len(plan.rows))

    def _backward_batch(self, rows: Tensor, stream: int, number: int) -> Tensor | float:
        """Backpropagate batch ``number`` with dropout seeded by ``stream``. Return the label owner's loss."""
        activations = self._tower_outputs([x[rows] for x in self._x], stream, number)
        loss: Tensor | float = 0.0
        sums = self._link.add_up(activations, number)
        gradients = torch.empty_like(activations)

        if sums is not None:
            # Only the label owner has the sum. Its top takes the seed after those of the parties' towers.
            seed_generators(key(stream, self.parties), [self.model.device])
            with seeded_numpy(key(stream, self.parties), enabled=self.work.seeds_numpy):
                outputs = self._top_outputs(sums.requires_grad_())
            top_loss = batch_loss(self.work.loss, outputs, self.store[self.hosted[0]][1][rows])
            top_loss.backward()  # type: ignore[no-untyped-call]
            loss = top_loss.detach()
            if sums.grad is not None:
                gradients = sums.grad

        gradients = self._link.hand_back(gradients, number)
        if activations.requires_grad:
            activations.backward(gradients)  # type: ignore[no-untyped-call]
        return loss

    def _tower_outputs(self, x: Sequence[Tensor], stream: int = 0, number: int = 0) -> Tensor:
        """Return the summed tower outputs (b, width) of the hosted parties.

        Those of every party but the label owner are clipped and noised separately, whichever rank hosts it.
        """
        outputs = []
        for (party, tower), features in zip(self._towers.items(), x, strict=True):
            seed_generators(key(stream, party), [self.model.device])
            with seeded_numpy(key(stream, party), enabled=self.work.seeds_numpy):
                activations = tower(features)
            is_protected = (self.transforms or self.mechanism) is not None
            if party != self._label_owner and is_protected:
                activations = self._link.protect(_to_float32(activations), party, number)
            outputs.append(activations)
        return _to_float32(torch.stack(outputs).sum(0))

    def _top_outputs(self, sums: Tensor) -> Tensor:
        """Run the layers after the sum in the dtype of their parameters."""
        assert self._top is not None
        # A top without parameters takes the sums in their own dtype.
        return _to_float32(self._top(sums.to(next(self._top.parameters(), sums).dtype)))

    @torch.no_grad()
    def _outputs(self, x: Sequence[Tensor]) -> Tensor | None:
        """Return the model's outputs in evaluation mode at the label owner. Every rank must call this."""
        if not self.hosted:
            return None
        for part in self._local_modules:
            part.eval()
        sums = self._link.add_up(self._tower_outputs(x), 0)
        return None if sums is None else self._top_outputs(sums)

    def evaluate(self) -> Scores:
        outputs = self._outputs(self._test_x)
        # Only the label owner has outputs. It computes the scores, and broadcasts them.
        message = None
        if outputs is not None:
            loss = self.measured_by or self.work.loss
            table = score_terms(loss, outputs, self._test_y).sum(0).cpu().numpy()
            target_scores = score_targets(self.targets, outputs, self._test_y, known_people(self.test))
            metrics = None
            if self.metrics is not None:
                self.metrics.observe(outputs, self._test_y)
                metrics = self.metrics.compute()
            message = json.dumps((*scores_of(table), target_scores, metrics)).encode()

        received = broadcast_bytes(self._results, message, self.judge)
        test_loss, accuracy, f1, target_scores, metrics = json.loads(received)
        in_range = None if outputs is None else lie_in_unit_range(outputs)
        return Scores(
            test_loss, accuracy, None, f1=f1, told=target_scores, metrics=metrics, in_unit_range=in_range
        )

    def finish(self, folder: Path) -> Mapping[str, str]:
        if self.apart is None:
            return {}
        # Predict the samples without a target. All ranks learn their number from the label owner.
        outputs = self._outputs([self._own_features(self.apart.asked, 0) for _ in self.hosted])
        rows = int(allgather_integers(self._results, 0 if outputs is None else len(outputs))[self.judge, 0])
        if not rows:
            return {}
        if outputs is None:  # The file's path stays at its site.
            return {"scores": f"{rows} rows without a target, in the label owner's run folder"}
        return {"scores": self.apart.answer(outputs, folder)}

    @torch.no_grad()
    def _copy_layers_into_model(self) -> None:
        """Copy this rank's layers into the model, and zero those of other ranks."""
        self.model.values.zero_()
        self.model.publish()
        for (party, tower), columns in zip(self._towers.items(), self.columns, strict=True):
            self._towers_model.put(party, columns, tower)
        if self._top is not None:
            self._towers_model.put_top(self._top)
        for segment, parameter in zip(self.model.segments, self.model.parameters, strict=True):
            if segment.dtype != torch.float32:  # fp16 and bf16 parameters are no views of the flat buffer.
                segment.of(self.model.values).copy_(as_real(parameter))
        self.model.collect_buffers()

    @property
    def whole(self) -> bool:
        return self.apart is None

    def _gather_params(self) -> Tensor:
        """Assemble the model from all ranks' layers, or return zeros if parties keep theirs private."""
        if self.apart is not None:
            return self.params.zero_()
        self._copy_layers_into_model()
        self.transport.allreduce(self.model.values)  # Each element is zero on all ranks but its owner.
        self.model.publish()
        return self.params.copy_(self.model.values)

    def _tower_states(self) -> PartyStates:
        return {party: tower.state_dict() for party, tower in self._towers.items()}

    def _restore_towers(self, states: PartyStates) -> None:
        for party, tower in self._towers.items():
            tower.load_state_dict(states.get(party, {}))

    def _top_state(self) -> PartyStates:
        """Return the layers after the sum as state of the label owner's first party."""
        return {} if self._top is None else {self.hosted[0]: self._top.state_dict()}

    def _restore_top(self, states: PartyStates) -> None:
        if self._top is None:
            return
        top = states.get(self.hosted[0], {})
        if top.keys() != self._top.state_dict().keys():
            raise CheckpointError(
                "the targets were with another party when the run began: resume with the same label owner"
            )
        self._top.load_state_dict(top)

    def close(self) -> None:
        return


def _to_float32(x: Tensor) -> Tensor:
    """Convert fp16 and bf16 to float32."""
    return x.to(torch.promote_types(x.dtype, torch.float32))
