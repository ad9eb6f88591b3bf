"""Distils the trained model into a smaller student after the last round."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import torch
from torch import nn

from hpc_fl.assemble.aggregation import is_robust
from hpc_fl.assemble.context import RunContext
from hpc_fl.assemble.model import make_model
from hpc_fl.assemble.work import check_outputs
from hpc_fl.config.schema import StudentSection
from hpc_fl.flat import FlatModel
from hpc_fl.multidevice.forward import DeviceDispatcher
from hpc_fl.rounds.student import StudentTrainer, samples_of_parties
from hpc_fl.slots import fitting_input
from hpc_fl.training.evaluate import Evaluator, Scores
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.measure import Measure

_BATCH: Final = 256


@dataclass(frozen=True)
class Student:
    """The student ``model`` of a run. Every rank must create one."""

    site: RunContext
    section: StudentSection
    model: FlatModel

    @classmethod
    def of(cls, site: RunContext, section: StudentSection) -> Student:
        """Build the student, or raise :class:`ModelError` if its module cannot take the data."""
        config, dataset = site.config.model_copy(update={"model": section.model}), site.parties.dataset
        model, trial = make_model(config, dataset, site.world, site.model.device, None)
        check_outputs(trial.outputs.float(), site.work.loss, dataset)
        return cls(site, section, model)

    def learn(self, teacher: nn.Module) -> Scores:
        """Distil ``teacher`` on the parties' samples, which stay on their ranks. Every rank must call it.

        Returns:
            The student's scores on the held-out samples.
        """
        site, model = self.site, self.model
        measure = Measure(model, site.work.loss, site.transport, site.ledger)
        samples = samples_of_parties(site.parties.store, site.parties.sizes)
        forward = DeviceDispatcher(teacher.eval()) if len(site.model.devices) > 1 else teacher.eval()
        with torch.no_grad():
            batches = torch.split(samples.x, _BATCH) if len(samples.x) else ()
            answers = [forward(fitting_input(teacher, x)).float() for x in batches]
        trainer = StudentTrainer(
            model=model,
            work=site.work,
            measure=measure,
            steps=self.section.steps,
            temperature=self.section.temperature,
            robust_over=site.transport if is_robust(site.config) else None,
        )
        trainer.learn(samples, torch.cat(answers) if answers else samples.x, 0)
        model.collect_buffers()
        statistics = model.values[model.trainable :].clone()
        measure.reduce(statistics, "allreduce")
        model.values[model.trainable :] = statistics / site.transport.size
        model.publish()
        held_out = site.parties.test, site.parties.judged, LocalBuffers(model)
        return Evaluator(model, site.work.loss, *held_out, site.transport, site.ledger, spread=False)()
