"""The objects that a run has on one rank, and the hooks through which a feature adds to them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Protocol

from hpc_fl import data
from hpc_fl.checkpoint.identity import ModelIdentity
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel, Segment
from hpc_fl.core.telemetry.events import Notice
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.assemble.data.online import Online
from hpc_fl.engine.assemble.models.splits.interface import Stages
from hpc_fl.engine.assemble.placed_model import PlacedModel
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.algorithm import Algorithm
from hpc_fl.engine.plan.data.moving import TrainingPlacement
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.plan.models.footprint import RunBuffers
from hpc_fl.engine.rounds.rounds import Rounds
from hpc_fl.exchange import Exchange, Transforms
from hpc_fl.models.state.undo import trial
from hpc_fl.privacy.opened import OpenedSums
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.evaluation.function_scores import FunctionScorer
from hpc_fl.training.evaluation.user_metrics import UserMetrics
from hpc_fl.training.executor import Executor, LocalBuffers, LocalWork
from hpc_fl.training.executors import auto
from hpc_fl.training.executors.function import LocalFunction
from hpc_fl.training.executors.loop import LoopExecutor
from hpc_fl.training.party_attributes import AttributeRules
from hpc_fl.training.server_function import ServerFunction


@dataclass(frozen=True, kw_only=True)
class ExecutorContext:
    """The inputs that all executors of a run share on this rank.

    Attributes:
        config: The configuration, in which the executor is chosen and the noise is calibrated.
        store: The samples of the parties that this rank may train.
        sizes: The number of samples of every party.
        stages: The split of the model over devices, or None.
        transport: The ranks among which updates are sent.
        ledger: Counts the bytes that are sent.
        record: Counts the noisy gradients of DP-SGD.
        features: The run's features, such as privacy.
        function: The user's local training function, if any.
        party_names: The parties' names by id for that function, if they have any.
        accepted: The cases that the run does not refuse, from ``accept`` or because it began before that.
        attributes: The rules for what a party's steps set in the model's attributes, if they can set any.
        resumed: Whether the run has begun, perhaps in a release whose vmap executor took more models.
    """

    config: Config
    store: data.PartyStore
    sizes: data.source.Int64Array
    stages: Stages | None
    transport: Transport
    ledger: Ledger
    record: PrivacyRecord
    features: Sequence[SetUpHooks]
    function: LocalFunction | None = None
    party_names: tuple[str, ...] = ()
    accepted: frozenset[str] = frozenset()
    attributes: AttributeRules | None = None
    resumed: bool = False

    def forecast(self, work: LocalWork) -> None:
        """Declare the privacy cost of one round of ``work``. Call it again when ``sizes`` has changed."""
        for feature in self.features:
            feature.declare_round_cost(self, work)


@dataclass(frozen=True)
class RunContext:
    """The objects that all rounds of a run share on this rank.

    Attributes:
        config: The resolved configuration. It names the number of parties, the codec, the executor and the
            threads that were chosen, so that a resumed run is bitwise identical.
        algorithm: The decisions about the strategy and the compression.
        world: All ranks of the run.
        transport: The ranks that exchange updates with this one. This is ``world``, unless a party has
            several ranks. It then holds the ranks that have the same part of the model.
        party: The ranks that share a party's model with this one, or None if there is no other.
        parties: The parties, and the samples of those on this rank.
        model: This rank's model.
        buffers: The personal parameters and local buffers of the hosted parties.
        cohort: Names the parties of each round. In virtual time, this is the scheduler.
        work: The local work of a round.
        executor: Trains the hosted parties.
        executor_choice: The executor's name, and the reason for it.
        own_model: Whether the user passed a model factory instead of ``config.model``.
        online: Reloads the data under ``data.online``.
        stages: The split of the model over devices or ranks, or None.
        spans: Times the phases of a round.
        executors: The inputs from which further executors are built.
        drawn: The rule that draws the parties, before virtual time is applied to it.
        ledger: Counts the bytes that are sent.
        counts: Counts events in transforms, such as clipped updates.
        build_fallback: Why a split model was first built whole in host memory, or None.
        min_sites: The fewest contributing ranks that a site's policy demands.
        before: What a resumed run keeps from its beginning.
        identity: Describes the model, so that a resumed run can recognise it.
        continues: Whether the run continues from a checkpoint or a commit, and not from the model as built.
        training_placement: Whether each cohort is divided among the ranks, and if not, why.
        own_hooks: Whether one of the user's callbacks on this rank sees local training.
        checkpoint_bytes: An estimate of a checkpoint's shared files, and of the files of all ranks.
        scorer: Scores models with the user's evaluation function, if the run has one.
        own_callbacks: Whether the user has passed callbacks on this rank.
        server: The user's server function, if the run has one.
    """

    config: Config
    algorithm: Algorithm
    world: Transport
    transport: Transport
    party: Transport | None
    parties: Parties
    model: FlatModel
    buffers: LocalBuffers
    cohort: Cohort
    work: LocalWork
    executor: Executor
    executor_choice: auto.ExecutorChoice
    own_model: bool
    online: Online
    stages: Stages | None
    spans: Spans
    executors: ExecutorContext
    drawn: Cohort
    ledger: Ledger = field(default_factory=Ledger)
    counts: Ledger = field(default_factory=Ledger)
    build_fallback: str | None = None
    min_sites: int = 0
    before: ResumeInfo = NEW_RUN
    identity: ModelIdentity = field(default_factory=lambda: ModelIdentity({}, {}))
    continues: bool = False
    training_placement: TrainingPlacement = field(default_factory=TrainingPlacement)
    own_hooks: bool = False
    checkpoint_bytes: tuple[int, int] = (0, 0)
    scorer: FunctionScorer | None = None
    own_callbacks: bool = False
    server: ServerFunction | None = None

    @property
    def shares_nothing(self) -> bool:
        """Whether the user has made every parameter personal, so that the run has no global model."""
        return self.buffers.shares_nothing

    @property
    def validation(self) -> data.PartyStore | None:
        """The hosted parties' samples on which the global model gets its validation scores, if any."""
        return None if self.shares_nothing else self.parties.validation

    @property
    def has_accuracy(self) -> bool:
        """Whether the scores include an accuracy. A function has said that once the rounds are built."""
        return self.work.loss.classifies if self.scorer is None else self.scorer.has_accuracy

    @property
    def default_score(self) -> str:
        """The name of the score that judges the run, unless ``evaluate.monitor`` names one."""
        if self.scorer is None:
            return self.work.loss.default_score
        return "accuracy" if self.has_accuracy else "loss"

    @property
    def record(self) -> PrivacyRecord:
        """This rank's record of the noise mechanism's calls."""
        return self.executors.record

    @property
    def features(self) -> Sequence[SetUpHooks]:
        """The run's features, such as gossip."""
        return self.executors.features

    @property
    def accountant(self) -> Callback | None:
        """The privacy accountant of a run with noise, once its session has opened it."""
        return first_not_none(feature.accountant for feature in self.features)

    @property
    def present_parties(self) -> list[int]:
        """The ids of this rank's parties that have samples."""
        return [party for party in self.parties.store.party_ids if self.parties.sizes[party]]

    def make_opened_sums(self) -> OpenedSums:
        """Return the rules for opening a secure sum. A run without one gets rules that allow everything."""
        return first_not_none(feature.make_opened_sums(self) for feature in self.features) or OpenedSums()


@dataclass(frozen=True)
class ExchangeContext(RunContext):
    """A run's context, and what only its exchange needs. Build it as ``ExchangeContext(**vars(context))``.

    Attributes:
        fragment: The consecutive parameters that the exchange covers, if it does not cover all shared ones.
        opened: Decides whether a secure sum may be opened.
        is_lean: Whether the working model serves as the outbox, and as the second buffer of its residual.
    """

    fragment: Sequence[Segment] = ()
    opened: OpenedSums = field(default_factory=OpenedSums)
    is_lean: bool = False

    @property
    def segments(self) -> Sequence[Segment]:
        """The parameters that the exchange covers."""
        return self.fragment or self.model.shared_segments

    @property
    def hosted(self) -> Sequence[int]:
        """The ids of the parties that this rank hosts."""
        return self.parties.placement[self.transport.rank]


class Watch(Protocol):
    """Reads a run's records on rank 0, and says what the user should change."""

    def notices(self, record: Mapping[str, Any]) -> Iterator[Notice]:
        """Count a round's record, and yield any notice that is due."""


class SetUpHooks:
    """What a feature adds to the set-up of a run. Every rank makes the same calls of these hooks.

    The defaults add nothing. A hook that returns None leaves the work to another feature, or to the core.

    Attributes:
        cohort: A rule that draws the parties in place of the configured one.
        needs_stateless_parties: Whether state that a party carries between rounds costs privacy.
        accountant: The callback that reports epsilon.
    """

    cohort: Cohort | None = None
    needs_stateless_parties = False
    accountant: Callback | None = None

    def place_parties(
        self,
        config: Config,
        placement: PartyPlacement,
        loads: Int64Array,
        names: Sequence[str],
        transport: Transport,
        *,
        resumed: bool,
    ) -> PartyPlacement:
        """Return each rank's parties, given a balanced ``placement`` and each party's work in a round."""
        return placement

    def count_buffers(self, buffers: RunBuffers) -> RunBuffers:
        """Return the model-sized buffers of a rank that has this feature."""
        return buffers

    def after_model_placed(
        self, placed: PlacedModel, world: Transport, transport: Transport, record: PrivacyRecord
    ) -> None:
        """Build what needs the parties and the model. This precedes the timing of the executors."""

    def around_trial(self) -> AbstractContextManager[None]:
        """Return a context manager around passes of the model whose effects are undone."""
        return nullcontext()

    def calibrate_noise(
        self, config: Config, work: LocalWork, sizes: Int64Array, cohort: Cohort, transport: Transport
    ) -> Config:
        """Return the configuration with the noise that suits the local work."""
        return config

    def declare_round_cost(self, context: ExecutorContext, work: LocalWork) -> None:
        """Declare what one round of ``work`` costs."""

    def make_executor(
        self, context: ExecutorContext, model: FlatModel, work: LocalWork, buffers: LocalBuffers
    ) -> LoopExecutor | None:
        """Build the executor that takes the local steps."""
        return None

    def make_rounds(self, context: RunContext, metrics: UserMetrics | None) -> Rounds | None:
        """Build the rounds, if the feature is a mode of training."""
        return None

    def make_opened_sums(self, context: RunContext) -> OpenedSums | None:
        """Build the rules for opening a secure sum."""
        return None

    def make_exchange(
        self, context: ExchangeContext, options: dict[str, Any], plain: Callable[[dict[str, Any]], Exchange]
    ) -> Exchange | None:
        """Build the exchange from the ``options`` of :class:`Exchange`. ``plain`` builds the usual one."""
        return None

    def make_transforms(self, context: ExchangeContext) -> Transforms | None:
        """Build the transforms of the updates."""
        return None

    def extend_rounds(self, context: RunContext, rounds: Rounds) -> None:
        """Add state or callbacks to the rounds."""

    def make_watch(self, config: Config, *, regrouped: bool) -> Watch | None:
        """Build a watch over the records. ``regrouped`` says that the ranks have changed during the run."""
        return None

    def notices(self, context: RunContext) -> Iterable[str]:
        """Yield a sentence for each consequence of the settings that the user may not expect."""
        return ()

    def header_lines(self, context: RunContext) -> Mapping[str, str]:
        """Return the first lines of the run's header, by topic."""
        return {}


def first_not_none[Answer](answers: Iterable[Answer | None]) -> Answer | None:
    """Return the first result of a hook that is not None."""
    return next((answer for answer in answers if answer is not None), None)


@contextmanager
def as_trial(model: FlatModel, features: Iterable[SetUpHooks], *, weights: bool = True) -> Iterator[None]:
    """Surround passes of a placed model with a :func:`trial`, which the features may check."""
    with ExitStack() as stack:
        for feature in features:
            stack.enter_context(feature.around_trial())
        stack.enter_context(trial(model.module, weights=weights))
        yield
