"""Evaluates the global model, or each party's own model and the mean of those models.

Scores are carried as *sums* (3, 2), which ranks and parties can add: a numerator and a denominator for each
of loss, accuracy and F1. A *table* (B, 3, 2) has the sums of B parties. A party's *own model* is the one that
it holds: with its personal parameters and local buffers, or a whole model as under gossip.
"""

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cached_property, partial
from typing import Final, Literal

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import CONSENSUS_MODEL, SCORE_SUMS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.activity import evaluating
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.data.people import RunPeople
from hpc_fl.data.source import Source
from hpc_fl.data.stores.on_demand import store_of
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.training.evaluation.auroc_interval import Census
from hpc_fl.training.evaluation.binary_metrics import Integers
from hpc_fl.training.evaluation.function_scores import FunctionScorer
from hpc_fl.training.evaluation.measure import (
    Measure,
    Values,
    download_sums,
    evaluation_mode,
    loading_weights,
    rank_sample_indices,
    ratios,
    scores_of,
)
from hpc_fl.training.evaluation.own_models import OwnModelScores, OwnTest
from hpc_fl.training.evaluation.pooling import Pooling, ScoreMasking
from hpc_fl.training.evaluation.sampling import FullScoreCost, ScoreSample
from hpc_fl.training.evaluation.scores import LocalScores, PartyScores, Scores
from hpc_fl.training.evaluation.targets import (
    Target,
    TargetRows,
    target_rows,
)
from hpc_fl.training.evaluation.user_metrics import UserMetrics
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.objectives.losses import Loss
from hpc_fl.training.objectives.objective import depends_on_batch, reads_batches

__all__ = ["ConsensusEvaluator", "Evaluator", "Scores"]

_OF_OWN_MODELS: Final = ("own_loss", "own_accuracy", "own_metrics")
_MIN_CHUNK: Final = 1 << 14
_MAX_CHUNKS: Final = 64


@dataclass(eq=False)
class Evaluator:
    """Evaluates the model in ``model.values``, with each rank taking a share of the test samples.

    Every rank must create one at the same time.

    Attributes:
        model: The model. Its local buffers are averaged over parties for the shared test samples.
        loss: The loss to report.
        test: The shared test samples. If None, the scores are over the samples in ``store``.
        store: The hosted parties' own samples, which are test samples if ``store.held_out``.
        buffers: The parties' local buffers and personal parameters.
        transport: The ranks that evaluate together.
        ledger: Counts the bytes that are sent.
        spread: Also score each party that has samples in ``store``, with its own model.
        fits: See :class:`Measure`.
        batch_size: See :class:`Measure`.
        joins: See :class:`Measure`.
        targets: A table's targets, which get further scores.
        metrics: The user's metrics, which are computed for the shared model.
        people: The person of each sample.
        local: Also compute :attr:`Scores.local`.
        masking: Set if the sites hide their data from each other. No party's scores are then sent.
        own_test: Set to score the parties' own models on test samples, as ``Scores.own_loss`` and so on.
        sample: Limits the samples on which the parties' models are scored. None scores all.
        test_sample: Takes the place of ``sample`` for the shared test samples, if it is set.
        full_cost: Set if :meth:`in_full` may lift these limits for the last round.
        function: Set if the user's function computes the scores, in place of ``loss`` and ``metrics``.
        validation: The hosted parties' held-out samples, if the shared model is scored on them.
        initial: The scores of :meth:`score_initial`, if it has found any.
        own: The state of parties that keep a whole ``model`` (n,) beside the global one.
        pooling: Combines the ranks' sums.
    """

    model: FlatModel
    loss: Loss
    test: Source | None
    store: PartyStore
    buffers: LocalBuffers
    transport: Transport
    ledger: Ledger
    _: KW_ONLY
    spread: bool
    fits: int = 1
    batch_size: int | None = None
    joins: bool = False
    targets: Sequence[Target] = ()
    metrics: UserMetrics | None = None
    people: RunPeople = field(default_factory=RunPeople)
    local: bool = False
    masking: ScoreMasking | None = None
    own_test: OwnTest | None = None
    sample: ScoreSample | None = None
    test_sample: ScoreSample | None = None
    full_cost: FullScoreCost | None = None
    function: FunctionScorer | None = None
    validation: PartyStore | None = None
    initial: Scores | None = field(default=None, init=False)
    own: PartyStates = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self.transport = declare(self.transport, SCORE_SUMS)
        self.test_sample = self.test_sample or self.sample
        self._measure = Measure(
            self.model, self.loss, self.transport, self.ledger, self.fits, self.batch_size, joins=self.joins
        )
        self.pooling = Pooling(
            self._measure, self.transport, self.ledger, self.targets, self.loss.classifies, self.masking
        )
        if self.metrics is not None:
            self.metrics.classes_first = self.loss.classes_first
        if self.function is not None:  # The test set is not divided among the ranks.
            return
        self._share, self._part = self._held_out_share()
        self._divides_batches = self.test is not None and depends_on_batch(self.model, self.loss)
        if self.targets or self.masking is not None or self.local:
            self._target_share, self._people = self._share_by_person()
            self.pooling.count(self._target_share, self._people)
        self._own_scorer = OwnModelScores(
            self.own_test, self._measure, self.pooling, self.metrics, self.store.name_of
        )
        self._sampled_from: tuple[object, PartyStore] = None, self.store
        self._by_party: Values | None = None
        """The sums (B, 3, 2) of all hosted parties, if the last test of the shared model has given them."""

    @property
    def _batched_share(self) -> tuple[PartyStore, tuple[int, int]]:
        """The test samples and this rank's part of them: whole batches, if the loss depends on the batch."""
        if self._divides_batches:
            return self._all_held_out, (self.transport.rank, self.transport.size)
        return self._share, self._part

    @property
    def _scored(self) -> PartyStore:
        """The samples on which each hosted party is scored."""
        if self.sample is None:
            return self.store
        if self._sampled_from[0] is not self.store.counts:  # Online data have been replaced.
            self._sampled_from = self.store.counts, self.sample.of(self.store)
        return self._sampled_from[1]

    def _marked(self, scores: Scores) -> Scores:
        """Return ``scores`` with the names of those that come from a sample, and the outputs' range."""
        scores = replace(scores, in_unit_range=self._measure.in_unit_range)
        sample = self.sample
        test = self.own_test
        names = list[str]()
        if sample is not None and sample.of_own_samples:
            names += ["party_accuracy", "by_party"]
        if self.test_sample is not None and self.test_sample.of_test_set:
            names += ["model_accuracy", "model_loss"]
        if test is not None:
            # The own models' scores come from the same passes as one of the scores above.
            underlying_score = "model_loss" if test.shared else "by_party"
            if test.parts > 1 or underlying_score in names:
                names += _OF_OWN_MODELS
        return scores.as_sampled(names) if names else scores

    def in_full(
        self, rounds_done: int, has_time: Callable[[float], bool], evaluate: Callable[[], Scores]
    ) -> Scores | None:
        """Call ``evaluate`` without the limits on the samples that a run of this length can afford to lift.

        ``has_time`` says whether the job lasts for so many more rounds. Returns None if it does not, or if no
        limit can be lifted. Every rank must call this.
        """
        if self.full_cost is None:
            return None
        lifted = self.full_cost.affordable(rounds_done)
        if not any(lifted) or not has_time(self.full_cost.in_rounds(lifted)):
            return None

        limits = self.sample, self.test_sample, self.own_test
        if lifted.own_samples:
            self.sample = None
        if lifted.test_set:
            self.test_sample = None
            self.own_test = self.own_test and replace(self.own_test, parts=1)
        try:
            return evaluate()
        finally:
            self.sample, self.test_sample, self.own_test = limits

    @property
    def party_scores_on(self) -> Literal["train", "test"]:
        """The kind of samples on which each party is scored."""
        return "test" if self.store.held_out else "train"

    def _held_out_share(self) -> tuple[PartyStore, tuple[int, int]]:
        """Return this rank's test samples, as the arguments of :meth:`Measure.total`.

        Samples that are read on demand are divided by batches, so that neither their padding nor a random
        collator depends on the number of ranks.
        """
        if self.test is None:
            return self._all_held_out, (0, 1)
        share = store_of(self.test, rank_sample_indices(self.test, self.transport), self.model.device)
        if share.on_demand:
            return self._all_held_out, (self.transport.rank, self.transport.size)
        return share, (0, 1)

    def _share_by_person(self) -> tuple[PartyStore, Integers]:
        """Return this rank's test samples and their people, with no person on two ranks (collective)."""
        if self.test is None:
            of_parties = [self._people_of(party, self._share) for party in self._share.party_ids]
            return self._share, np.concatenate([np.zeros(0, np.int64), *of_parties])
        people = self.people.test(len(self.test))
        is_rank_zero = self.transport.rank == 0
        # Rank 0 decides whether a person has several rows, and the sum tells the others.
        clustered = np.array([int(is_rank_zero and Census.of(people).clustered)])
        if not self.targets or not self.pooling.add(clustered)[0]:
            return self._share, np.arange(int(self._share.counts.sum()))

        # Some person has several rows, so rank 0 takes all test samples.
        whole = self._all_held_out
        rows = slice(None if is_rank_zero else 0)
        return PartyStore(whole.x[rows], whole.y[rows], (0,), [len(people[rows])]), people[rows]

    def _people_of(self, party: int, store: PartyStore) -> Integers:
        return self.people.judged(party, store.samples(party))

    @cached_property
    def _all_held_out(self) -> PartyStore:
        """All test samples that this rank knows, as they were at the start of the run."""
        if self.test is None:
            return copy(self.store)
        return store_of(self.test, np.arange(len(self.test)), self.model.device)

    @property
    def _tests_each_party(self) -> bool:
        """Whether the test set is the parties' own samples, so that one pass over it also scores them."""
        is_same = self.test is None and self._share.counts is self._scored.counts
        return is_same and reads_batches(self.model, self._share)

    def _shared_sums(self) -> tuple[Values, dict[str, float] | None]:
        """Return this rank's sums (3, 2) for the loaded model, and the user's metrics over all ranks."""
        metrics = None if self.pooling.withheld else self.metrics
        if self._tests_each_party:
            observe = None if metrics is None else metrics.observe
            self._by_party = self._measure.by_parties(self._share, self._share.party_ids, observe)
            return self._by_party.sum(0), None if metrics is None else metrics.compute()

        if metrics is None:
            return self._measure.total(*self._batched_share), None
        if metrics.replicated:  # Every rank observes all test samples, so the metrics need no message.
            self._measure.total(self._all_held_out, observe=metrics.observe)
        sums = self._measure.total(*self._batched_share, None if metrics.replicated else metrics.observe)
        return sums, metrics.compute()

    @evaluating()
    @torch.no_grad()
    def score_initial(self) -> None:
        """Set :attr:`initial` to the test scores of the model as it is. Every rank must call this.

        This also tries the user's metrics, as :meth:`try_metrics` does. The caller undoes what the forward
        passes write to the weights, as ``nn.Embedding(max_norm=...)`` does.
        """
        if self.function is not None:
            self.initial = self._function_scores_as_built(self.function)
            return
        with evaluation_mode(self.model.module):
            sums, metrics = self._shared_sums()
        if not self.pooling.withholds_all:
            loss, accuracy, f1 = scores_of(self.pooling.add(sums))
            self.initial = Scores(loss, accuracy, None, f1=f1, metrics=metrics)

    def _function_scores_as_built(self, function: FunctionScorer) -> Scores:
        with evaluation_mode(self.model.module):
            if self.buffers.shares_nothing:
                scores = self._function_scores(function)
                return Scores(scores.loss, scores.accuracy, None, metrics=scores.metrics)
            function.score_shared_model()
        return function.combine()

    def sampled_loss(self, samples: int) -> Callable[[], float]:
        """Return a function that sums the loaded model's loss over this rank's part of some test samples.

        All ranks together take about that many ``samples``, evenly spaced. Nothing is sent, and neither the
        user's metrics nor later scores are affected.
        """
        sums = self._sampled_sums(samples)
        return lambda: float(sums()[0, 0])

    def sampled_mistakes(self, samples: int) -> float:
        """Count the loaded model's wrong predictions on the samples of :meth:`sampled_loss`.

        Returns NaN unless the model is a classifier.
        """
        if not self.loss.classifies:
            return float("nan")
        right, counted = self._sampled_sums(samples)()[1]
        return float(counted - right)

    def _sampled_sums(self, samples: int) -> Callable[[], Values]:
        share = self._share
        total = int(share.counts.sum())
        # A store that is divided by batches has the samples of all ranks. One sample is too few for a batch.
        # ``_part[1]`` is the number of ranks for such a store, and otherwise 1.
        wanted = max(2, samples * self._part[1] // self.transport.size)
        chosen = np.linspace(0, total, min(wanted, total), endpoint=False, dtype=np.int64)
        starts = dict(zip(share.party_ids, share.counts.cumsum() - share.counts, strict=True))

        def rows_of(party: int, count: int) -> Integers:
            rows: Integers = chosen - starts[party]
            return rows[(rows >= 0) & (rows < count)]

        store = share.subset(rows_of)
        # A Measure remembers what it has seen, such as the outputs' range, so the sample gets a copy.
        measure = copy(self._measure)
        return lambda: measure.total(store, self._part)

    @torch.no_grad()
    def try_metrics(self) -> None:
        """Compute the user's metrics once, so that one fails before training. Every rank must call this."""
        if self.function is not None:
            self._function_scores_as_built(self.function)
        if self.metrics is None or self.pooling.withheld:
            return

        was_training = self.model.module.training
        self.model.module.eval()
        if self.masking is not None and self.test is None:
            self._measure.total(self._share, observe=self.metrics.observe)
            # A metric's state should have at most one number for each ``least`` people.
            self.metrics.try_locally(self.pooling.census.people // self.masking.least)
        else:
            self._shared_sums()
        self.model.module.train(was_training)

    @evaluating()
    @torch.no_grad()
    def __call__(self) -> Scores:
        """Score the model. Every rank must call this and gets the same scores."""
        self._measure.compare_again()
        with loading_weights(self.model.module):
            self.buffers.enter_mean(self.transport)
        if self.function is not None:
            return self._function_scores(self.function)
        shares_nothing = self.buffers.shares_nothing
        sums, metrics = (np.zeros((3, 2)), None) if shares_nothing else self._shared_sums()
        validation_loss, validation_accuracy = self._validation_scores()
        rows, table, parties = self._own_scores(self.own_test)
        if self.masking is None:
            scores = self.pooling.open_scores(sums, rows, self._scored, table, parties)
        else:
            scores = self.pooling.masked_scores(sums, rows)
        scores = replace(scores, validation_loss=validation_loss, validation_accuracy=validation_accuracy)
        scores = self._marked(replace(self._own_scorer.add_to(scores), metrics=metrics))
        return self._with_local(scores.of_own_models() if shares_nothing else scores, sums, rows, parties)

    def _validation_scores(self) -> tuple[float | None, float | None]:
        """Return the loaded model's loss and accuracy on all ranks' validation samples (collective)."""
        store = self.validation
        if store is None:
            return None, None
        if store.whole:
            sums = self._measure.total(store)
        else:
            parties = np.asarray(store.party_ids, int)[store.counts > 0].tolist()
            sums = self._measure.by_parties(store, parties).sum(0)
        sums = self._measure.sum(sums)
        loss, accuracy, _ = scores_of(sums)
        return (loss, accuracy) if sums.any() else (None, None)

    def _function_scores(self, function: FunctionScorer) -> Scores:
        shares_nothing = self.buffers.shares_nothing
        if not shares_nothing:
            function.score_shared_model()
        if self.validation is not None:
            function.score_validation(self.validation)
        has_own_models = self.model.has_local_state or self.own
        load_each = partial(self._each_own_model, self.store) if has_own_models else None
        function.score_parties(load_each, self.own_test, has_validated=self.validation is self.store)
        return function.combine(self.own_test, shares_nothing=shares_nothing)

    @torch.no_grad()
    def unpooled(self) -> Scores:
        """Score the model on this rank's samples, and sum no score over the ranks (collective)."""
        with loading_weights(self.model.module):
            self.buffers.enter_mean(self.transport)
        sums = self._measure.total(*self._batched_share)
        self._by_party = None
        rows, _, parties = self._own_scores(None)
        scores = Scores(float("nan"), None, None, repeated=True, in_unit_range=self._measure.in_unit_range)
        return self._with_local(scores, sums, rows, parties)

    def _own_scores(self, test: OwnTest | None) -> tuple[list[TargetRows], Values | None, list[PartyScores]]:
        """Return this rank's predictions for the targets, and its parties' sums and scores, if any.

        With ``test``, the parties' own models are also scored there.
        """
        rows = self._rows(self._target_share.x, self._target_share.y, self._people) if self.targets else []

        table = None
        if test is not None and test.shared:
            for party in self._each_own_model(self.store):
                self._own_scorer.on_shared_test(self._all_held_out, party, test.parts)
        elif test is not None:
            party_sums = [
                self._own_scorer.on_own_samples(self.store, party)
                for party in self._each_own_model(self.store)
            ]
            table = download_sums(party_sums)

        # Parties are scored for the spread of their accuracies, or to be listed by name.
        if not (self.spread and (self.loss.classifies or self.store.names)):
            return rows, None, []
        if table is None:
            table = self._own_table()
        party_scores = self._party_scores(table) if self.local or self.targets else []
        return rows, table, party_scores

    def _with_local(
        self, scores: Scores, sums: Values, rows: Sequence[TargetRows], parties: Sequence[PartyScores]
    ) -> Scores:
        """Return ``scores`` with the part that stays on this rank, if ``self.local`` asks for it."""
        local = None
        if self.local:
            party_scores = parties if self.spread else self._site_scores(sums, rows)
            local = LocalScores(party_scores, self.party_scores_on, self.targets, rows, self.pooling.censuses)
        return replace(scores, party_scores_on=self.party_scores_on, local=local)

    def _party_scores(self, table: Values) -> list[PartyScores]:
        """Score each hosted party that has a name and samples with its own model, given its sums."""
        party_scores = []
        if self.store.names:
            for party, sums in zip(self._each_own_model(self._scored), table, strict=True):
                people = self._people_of(party, self.store)
                rows = self._rows(*self.store[party], people) if self.targets else []
                party_scores.append(PartyScores.of(self.store.names[party], sums, self.targets, rows, people))
        return party_scores

    def _site_scores(self, sums: Values, rows: Sequence[TargetRows]) -> list[PartyScores]:
        """Return the scores of all hosted parties as one, if this rank's test samples are theirs."""
        share = self._share
        if self.test is not None or not share.counts.any():
            return []
        name = ", ".join(share.names[party] for party in share.party_ids)
        return [PartyScores.of(name, sums, self.targets, rows, self._people)]

    def _each_own_model(self, store: PartyStore) -> Iterator[int]:
        """Yield each party with samples in ``store`` while its model is loaded, then load the shared one."""
        parties = np.asarray(store.party_ids, int)[store.counts > 0].tolist()
        if not (self.model.has_local_state or self.own):
            yield from parties
            return
        shared = self.model.values.clone()
        for party in parties:
            self._load_party(party, self.own.get(party, {}).get("model", shared))
            yield party
        with loading_weights(self.model.module):
            self.model.load(shared)

    def _load_party(self, party: int, values: Tensor) -> None:
        """Load ``values`` (n,) and the party's local state for an evaluation."""
        with loading_weights(self.model.module):
            self.model.load(values)
            self.buffers.enter(party)

    def _rows(self, x: Tensor, y: Tensor, people: Integers) -> list[TargetRows]:
        """Return the loaded model's predictions for each target."""
        # A single binary target has two logits. Otherwise there is one output for each target.
        width = 2 if len(self.targets) == 1 and self.targets[0].positive else len(self.targets)
        outputs = [*self._measure.outputs(x)] if len(x) else [x.new_zeros(0, width)]
        return target_rows(self.targets, torch.cat(outputs), y, people)

    def module(self) -> nn.Module:
        """Return the evaluated module. Every rank must call this."""
        return self.model.module

    def _own_sums(self) -> Values:
        """Return the sum and count (B, 2) of each party's hits, or of its losses for regression."""
        return self._own_table()[:, int(self.loss.classifies)]

    def _own_table(self) -> Values:
        """Return the sums (B, 3, 2) of each hosted party that has samples, with its own model."""
        store = self._scored
        occupied = self._scored.counts > 0
        # If all parties have the same model, one pass scores them all.
        if not (self.model.has_local_state or self.own) and occupied.any():
            if self._by_party is not None and self._tests_each_party:
                return self._by_party[occupied]
            if reads_batches(self.model, store) or self.loss.reduces:  # No batch may mix parties.
                return self._measure.by_parties(store, list(self._each_own_model(store)))
            return np.add.reduceat(self._measure.samples(store.x, store.y), store.starts[occupied])
        party_sums = [self._measure.party_on_device(store, party) for party in self._each_own_model(store)]
        return download_sums(party_sums)


@dataclass(eq=False)
class ConsensusEvaluator(Evaluator):
    """Evaluates the consensus model of a gossip run: the mean of all parties' models.

    With ``spread``, each party's own model is also scored on its own samples and on the test samples that its
    rank knows, or on a ``sample`` of both. Per rank, the mean sends 2(P-1)/P * 4n bytes as "measuring",
    and the sums of the scores count as "control".

    Attributes:
        parties: The number of parties on all ranks.
    """

    parties: int

    def _held_out_share(self) -> tuple[PartyStore, tuple[int, int]]:
        if not self.spread or self.test is None or self._all_held_out.on_demand:
            return super()._held_out_share()
        # The spread needs all test samples on every rank, so this rank's share is a view of them.
        whole = self._all_held_out
        ranks = self.transport.size
        rank = self.transport.rank
        x, y = (part.tensor_split(ranks)[rank] for part in (whole.x, whole.y))
        return PartyStore(x, y, (0,), [len(x)], held_out=True), (0, 1)

    @torch.no_grad()
    def __call__(  # type: ignore[override]
        self, rows: Tensor, mean: Tensor | None = None, distance: float | None = None
    ) -> Scores:
        """Score the hosted parties' models, ``rows`` (B, n) in the order of the store's ``party_ids``.

        ``mean`` (n,) is the consensus model, on any device, if the caller has it or an estimate of it, and
        ``distance`` likewise the consensus distance. The model is left with the consensus values. Every rank
        must call this and gets the same scores.
        """
        self._measure.compare_again()
        mean = self.mean(rows) if mean is None else place_like(mean, self.model.values)
        # This rank's sum of |row - mean|^2, which is not needed if the caller has given the distance.
        compared_rows = rows if distance is None else ()
        differences = (row[chunk] - mean[chunk] for row in compared_rows for chunk in self._chunks())
        norms = [
            torch.linalg.vector_norm(difference, dtype=torch.float64).to(mean.device)
            for difference in differences
        ]
        squares = sum(norm**2 for norm in torch.stack(norms).tolist()) if norms else 0.0
        if self.function is not None:
            return self._function_scores_of_parties(self.function, rows, mean, squares, distance)

        sums_of_own, test_scores = self._own_models(rows)
        groups = [ratios(sums_of_own), *test_scores]
        # The own models' metrics must be read before the mean is scored, as both use the same objects.
        result = self._own_scorer.add_to(Scores(float("nan"), None, None))

        self._load_mean(mean)
        shared_sums, metrics = self._shared_sums()
        # One message sums both the flattened sums (3, 2) and, as its last element, the squares.
        sums = np.append(shared_sums, squares)
        sums, (party_spread, model_accuracy, model_loss) = self._measure.together(sums, groups)
        loss, accuracy, f1 = scores_of(sums[:-1].reshape(3, 2))
        if distance is None:
            distance = float(np.sqrt(sums[-1] / self.parties))
        by_party = self._measure.by_party(self._scored, sums_of_own) if self.spread else None
        result = replace(
            result,
            loss=loss,
            accuracy=accuracy,
            f1=f1,
            metrics=metrics,
            consensus_distance=distance,
            party_accuracy=party_spread if self.loss.classifies else None,
            by_party=by_party,
            party_scores_on=self.party_scores_on,
            model_accuracy=model_accuracy,
            model_loss=model_loss,
        )
        return self._marked(result)

    def _load_mean(self, mean: Tensor) -> None:
        with loading_weights(self.model.module):
            self.model.load(mean)
            self.buffers.enter_mean(self.transport)

    def _function_scores_of_parties(
        self, function: FunctionScorer, rows: Tensor, mean: Tensor, squares: float, distance: float | None
    ) -> Scores:
        """Let the function score the ``rows`` and their ``mean``, from which they differ by ``squares``."""

        def load_each() -> Iterator[int]:
            for party, row in zip(self.store.party_ids, rows, strict=True):
                self._load_party(party, row)
                yield party

        function.score_parties(load_each, self.own_test, on_shared_test=True)
        self._load_mean(mean)
        function.score_shared_model()
        if distance is None:
            distance = float(np.sqrt(self._measure.sum(np.array([squares]))[0] / self.parties))
        return replace(function.combine(self.own_test), consensus_distance=distance)

    @torch.no_grad()
    def mean(self, rows: Tensor) -> Tensor:
        """Return the mean (n,) of all ranks' ``rows`` (B, n), identical on every rank (collective)."""
        mean = self.term_of_mean(rows)
        self._measure.reduce(mean, "measuring", message=CONSENSUS_MODEL)
        return mean

    @torch.no_grad()
    def term_of_mean(self, rows: Tensor) -> Tensor:
        """Return this rank's term (n,) of the mean: the sum of ``rows`` (B, n) over the number of parties."""
        term = self.model.layout.empty()
        for chunk in self._chunks():
            total = torch.zeros_like(term[chunk], dtype=torch.float64)
            for row in rows[:, chunk]:
                total += row
            term[chunk].copy_(total.div_(self.parties))
        return term

    def _chunks(self) -> list[slice]:
        """Divide the model's elements so that float64 temporaries stay small compared with the rows."""
        size = max(_MIN_CHUNK * len(self.store.party_ids), _MIN_CHUNK, self.model.n // _MAX_CHUNKS)
        return [slice(start, start + size) for start in range(0, self.model.n, size)]

    def _own_models(self, rows: Tensor) -> tuple[Values, list[Values]]:
        """Score each hosted party's own model.

        Returns:
            The sum and count (B, 2) of hits, or of losses for regression, on each non-empty party's own
            samples; and the models' accuracies and losses on the test samples.
        """
        groups: tuple[list[float], list[float]] = ([], [])  # accuracies, losses
        score_index = int(self.loss.classifies)  # The sums have the loss in row 0, and the accuracy in row 1.
        if not self.spread:
            return np.zeros((0, 2)), [np.array(group) for group in groups]
        store = self._scored
        test = self._all_held_out
        sample = self.test_sample if self.test_sample is not None and self.test_sample.of_test_set else None
        parts = 1
        if sample is not None:
            # Divide the test set into enough parts that none exceeds the sample's size.
            parts = max(1, ceil_div(int(test.counts.sum()), sample.size))

        own_sums = list[Tensor]()
        test_sums = list[Tensor]()
        for party, count, row in zip(store.party_ids, store.counts, rows, strict=True):
            is_tested = sample is None or sample.includes(party)
            if not (count or is_tested):
                continue
            self._load_party(party, row)
            if count:
                own_sums.append(self._own_scorer.on_own_samples(store, party))
            if is_tested:
                test_sums.append(self._own_scorer.on_shared_test(test, party, parts))

        for sums in download_sums(test_sums):
            loss, accuracy, _ = scores_of(sums)
            for group, value in zip(groups, (accuracy, loss), strict=True):
                if value is not None:
                    group.append(value)
        return download_sums(own_sums)[:, score_index], [np.array(group) for group in groups]
