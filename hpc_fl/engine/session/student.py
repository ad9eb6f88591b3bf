"""Distils the trained model into a smaller student after the last round."""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256
from typing import Final

import numpy as np
import torch
from torch import nn

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import STUDENT_GRADIENTS
from hpc_fl.config.schema import StudentSection
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import logits_of
from hpc_fl.core.multidevice.forward import DeviceDispatcher
from hpc_fl.core.slots import cast_input
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.exchanges.aggregation import is_robust
from hpc_fl.engine.assemble.models.model import make_model
from hpc_fl.engine.assemble.training.evaluation import evaluation_loss, score_model
from hpc_fl.engine.plan.training.loss import check_outputs
from hpc_fl.engine.rounds.student import StudentTrainer, samples_of_parties, widened_to_sites
from hpc_fl.privacy.opened_scores import keep_scores, pooled_scores
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.evaluation.measure import Measure
from hpc_fl.training.objectives.objective import standard_loss

_BATCH: Final = 256


@dataclass(frozen=True)
class Student:
    """The student ``model`` of a run. Every rank must create one."""

    context: RunContext
    section: StudentSection
    model: FlatModel

    @classmethod
    def of(cls, context: RunContext, section: StudentSection) -> Student:
        """Build the student, or raise :class:`ModelError` if its module cannot take the data."""
        config = context.config.model_copy(update={"model": section.model})
        dataset = context.parties.dataset
        personal = context.algorithm.personal
        model, trial = make_model(config, dataset, context.world, context.model.device, None, personal)
        check_outputs(trial, standard_loss(context.work.loss), dataset)
        return cls(context, section, model)

    def learn(self, teacher: nn.Module) -> Scores:
        """Distil ``teacher`` on the parties' samples, which stay on their ranks. Every rank must call it.

        Returns:
            The student's scores on the held-out samples.
        """
        context = self.context
        model = self.model

        # A secure sum must not be opened twice with different sites, because the difference would show one
        # site's part. If the distillation has run before, its stored result is used.
        opened = context.make_opened_sums()
        purpose = self._purpose()
        parties = context.present_parties
        claim = opened.claim(purpose, parties, {"values": (model.n,)})
        if claim.repeated:
            model.load(torch.from_numpy(claim.result["values"]).to(model.device))
        else:
            claim.record()
            self._distil(teacher, self._trainer(opened.min_sites))
            claim.keep(lambda: {"values": model.values.detach().cpu().numpy()})

        if "scores" in claim.result:
            return Scores(party_accuracy=None, **pooled_scores(claim))
        if claim.repeated:  # Scores of these sites would differ from any earlier ones by single sites'.
            return Scores(float("nan"), None, None, repeated=True)
        scores = score_model(context, model, standard_loss(evaluation_loss(context.work.loss)))
        keep_scores(claim, scores)
        return scores

    def _purpose(self) -> str:
        """Name the sums by their teacher, which is identical on every rank."""
        if self.context.config.exchange.secure is None or not self.context.config.data.local:
            return "student"
        return f"student {sha256(self.context.model.values.detach().cpu().numpy().data).hexdigest()[:8]}"

    def _trainer(self, min_sites: int) -> StudentTrainer:
        context = self.context
        parties = self.context.parties
        transport = declare(context.transport, STUDENT_GRADIENTS)
        # The rank of each party.
        hosts = np.zeros(len(parties.sizes), np.int64)
        for rank, hosted in enumerate(parties.placement):
            hosts[list(hosted)] = rank
        trainer = StudentTrainer(
            model=self.model,
            work=context.work,
            measure=Measure(self.model, context.work.loss, transport, context.ledger),
            steps=self.section.steps,
            temperature=self.section.temperature,
            robust_over=transport if is_robust(context.config) else None,
        )
        if context.config.exchange.secure is not None:
            from hpc_fl.privacy.secure_sum import SecureSum  # needs the privacy extra

            trainer.secure_sum = SecureSum(transport, context.ledger, threshold=1.0).allreduce
        if min_sites:
            trainer.widen = lambda chosen, key: widened_to_sites(chosen, parties.sizes, hosts, min_sites, key)
        return trainer

    def _distil(self, teacher: nn.Module, trainer: StudentTrainer) -> None:
        context = self.context
        model = self.model
        samples = samples_of_parties(context.parties.store, context.parties.sizes)
        forward = DeviceDispatcher(teacher.eval()) if len(context.model.devices) > 1 else teacher.eval()
        with torch.no_grad():
            batches = samples.x.split(_BATCH) if len(samples.x) else ()
            answers = [logits_of(forward(cast_input(teacher, x))).float() for x in batches]
        trainer.learn(samples, torch.cat(answers) if answers else torch.zeros(0, dtype=torch.float32), 0)

        # Average the student's running statistics over the ranks.
        model.collect_buffers()
        statistics = model.values[model.trainable :].clone()
        if len(statistics):
            trainer.sum(statistics)
        model.values[model.trainable :] = statistics / context.transport.size
        model.publish()
