"""Evaluates the parties' models as an ensemble (:mod:`hpc_fl.strategies.ensemble`)."""

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import PARTY_MODELS, TRAINED_PARTIES
from hpc_fl.core.slots import as_bytes
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.models.ensemble import Combine, EnsembleModule, combine_contributions, member_contribution
from hpc_fl.training.evaluation.evaluate import Evaluator, Scores
from hpc_fl.training.evaluation.measure import Values, loading_weights, ratios, score_terms, scores_of
from hpc_fl.training.evaluation.user_metrics import by_position
from hpc_fl.training.objectives.objective import reads_batches


@dataclass(eq=False, kw_only=True)
class EnsembleEvaluator(Evaluator):
    """Scores the ensemble of all parties that have trained, or the initial model if none has.

    Each rank runs its parties' models on all test samples, and the outputs are summed over the ranks. That
    sends 2(P-1)/P * 4 bytes per output, counted as "measuring". ``model_accuracy`` and ``model_loss`` are the
    spread over the members.

    Attributes:
        placement: Each rank's party ids.
        combine: Whether the members' outputs are averaged or vote.
    """

    placement: Sequence[Sequence[int]]
    combine: Combine

    def _held_out_share(self) -> tuple[PartyStore, tuple[int, int]]:
        return self._all_held_out, (0, 1)

    def score_initial(self) -> None:
        # Before there are members, each rank scores its share of the test samples.
        self._share, self._part = super()._held_out_share()
        super().score_initial()
        self._share, self._part = self._held_out_share()

    def _predictions(self) -> tuple[Tensor, Tensor]:
        """Return the loaded model's outputs for all test samples, and their targets."""
        if not reads_batches(self.model, self._share):
            return torch.cat(list(self._measure.outputs(self._share.x))), self._share.y
        batches: list[tuple[Tensor, Tensor]] = []
        classes_first = self.loss.classes_first
        self._measure.total(
            self._share, observe=lambda logits, y: batches.append(by_position(logits, y, classes_first))
        )
        outputs, targets = map(torch.cat, zip(*batches, strict=True))
        return outputs, targets

    @torch.no_grad()
    def __call__(self) -> Scores:
        self._measure.compare_again()
        # Score this rank's members, each as (loss, accuracy), and add up their outputs or votes.
        total = torch.zeros(0, dtype=torch.float32)
        members = self._members()
        scores = list[tuple[float, float | None]]()
        hosted = [party for party in self.store.party_ids if members[party]]
        for party in hosted or [-1]:  # -1 is the common model that all begin with.
            with loading_weights(self.model.module):
                if party >= 0:
                    self.buffers.enter(party)
            outputs, y = self._predictions()
            contribution = member_contribution(outputs, self.combine)
            if party >= 0 or not members.any():
                scores.append(scores_of(score_terms(self.loss, outputs, y).sum(0).cpu().numpy())[:2])
            else:  # This rank has no member, and needed only the shape of the outputs.
                contribution = torch.zeros_like(contribution)
            total = contribution if not len(total) else total + contribution

        # Every rank gets the ensemble's outputs for all samples, and scores every P-th of them.
        total = total.float().cpu().contiguous()
        self._measure.reduce(total, "measuring", message=PARTY_MODELS)
        ensemble_outputs = combine_contributions(total.to(y.device), max(1, int(members.sum())), self.combine)
        part = slice(self.transport.rank, None, self.transport.size)
        if self.loss.reduces:  # A scalar loss may depend on its batch, so only rank 0's whole batch counts.
            part = slice(None)
        sums = score_terms(self.loss, ensemble_outputs[part], y[part]).sum(0).cpu().numpy()
        if self.loss.reduces and self.transport.rank:
            sums = np.zeros_like(sums)
        metrics = None
        if self.metrics is not None:
            self.metrics.replicated = True
            self.metrics.observe(ensemble_outputs, y)
            metrics = self.metrics.compute()

        # Combine the ranks' sums, and the spreads over the parties and over the members.
        own_sums = self._own_sums() if self.spread else np.zeros((0, 2))
        losses = np.array([loss for loss, _ in scores])
        accuracies = np.array([accuracy for _, accuracy in scores if accuracy is not None])
        total_sums, spreads = self._measure.together(sums.ravel(), [ratios(own_sums), accuracies, losses])
        by_party = self._measure.by_party(self._scored, own_sums) if self.spread else None
        loss, accuracy, f1 = scores_of(total_sums.reshape(sums.shape))
        result = Scores(
            loss=loss,
            accuracy=accuracy,
            party_accuracy=spreads[0] if self.loss.classifies else None,
            model_accuracy=spreads[1],
            model_loss=spreads[2],
            f1=f1,
            by_party=by_party,
            party_scores_on=self.party_scores_on,
            metrics=metrics,
        )
        return self._marked(result)

    def _members(self) -> Values:
        """Return an array over all parties that is 1 for those that have trained (collective)."""
        has_trained = np.zeros(sum(map(len, self.placement)))
        has_trained[[*self.buffers.state()]] = 1.0
        self._measure.reduce(has_trained, "control", message=TRAINED_PARTIES)
        return has_trained

    def module(self) -> nn.Module:
        """Broadcast every member and return the ensemble. Every rank must call it.

        The ledger counts the bytes as "measuring".
        """
        members = self._members()
        hosts = {party: rank for rank, ids in enumerate(self.placement) for party in ids}
        modules = {}
        for party in np.flatnonzero(members).tolist():
            with loading_weights(self.model.module):
                self.buffers.enter(party)
            state = self.model.local_state()
            for name, tensor in state.items():
                sent = as_bytes(tensor.cpu())
                declare(self.transport, PARTY_MODELS).broadcast(sent, hosts[party])
                self.ledger.add("measuring", sent.nbytes if self.transport.rank == hosts[party] else 0)
                state[name] = sent.view(tensor.dtype).view(tensor.shape)
            with loading_weights(self.model.module):
                self.model.load_local_state(state)
            modules[str(party)] = deepcopy(self.model.module)
        return EnsembleModule(modules or {"0": deepcopy(self.model.module)}, self.combine)
