"""The whole run as frozen, validated data."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import BeforeValidator, Field, model_validator

from hpc_fl.config.data import Data, Digits, Dirichlet, Partition
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.modes import Mode
from hpc_fl.config.numbers import Text
from hpc_fl.config.pairing import problems_of
from hpc_fl.config.privacy import Budget
from hpc_fl.config.section import Named, Section, expand, one_of
from hpc_fl.config.strategies import FedAvg, Strategy
from hpc_fl.config.training import Cnn, Model, Training
from hpc_fl.limits import Count, NotNegative, Positive, Share
from hpc_fl.strategies.specs import DiLoCoSpec


class _Cohort(Named):
    """``first``: the round is closed when so many of the cohort have come; ``within``: so many seconds after
    its start. Null: when all have. ``late``: what becomes of the others' work: it is dropped, or counts in
    the next round in which it arrives.
    """

    first: Count | None = None
    within: Positive | None = None
    late: Literal["drop", "next"] = "drop"


class _Sized(_Cohort):
    size: Count


class FixedRounds(_Cohort):
    """The listed parties, a list a round, starting over after the last."""

    name: Literal["fixed"] = "fixed"
    rounds: Annotated[tuple[tuple[int, ...], ...], Field(min_length=1)]


class Poisson(_Cohort):
    """Each party with a chance of ``rate``, by itself; under ``exchange.transforms`` noise nobody outside can
    know who, which is worth a smaller epsilon.
    """

    name: Literal["poisson"] = "poisson"
    rate: Share


class PowerOfChoice(_Sized):
    """Of ``candidates`` drawn by their samples the ``size`` of which the model knows least."""

    name: Literal["power_of_choice"] = "power_of_choice"
    candidates: Count


class Norm(_Sized):
    """All parties, or ``candidates`` of them, train; about ``size`` send, the likelier the longer their
    update is.
    """

    name: Literal["norm"] = "norm"
    candidates: Count | None = None


class Lazy(_Cohort):
    """All train; who would send little else than last time sends nothing. ``threshold``: how little, beside
    the means of the last ``memory`` rounds.
    """

    name: Literal["lazy"] = "lazy"
    threshold: Positive = 0.8
    memory: Count = 10


All = _Cohort.plain("all", "Every party, every round.")

if TYPE_CHECKING:
    Cohort = _Cohort
else:
    Cohort = one_of(
        "all",
        All,
        _Sized.plain("uniform", "``size`` parties a round, each as likely."),
        _Sized.plain("weighted", "``size`` parties a round, the likelier the more samples they have."),
        Poisson,
        _Sized.plain("clustered", "``size`` draws by samples, one from each of as many equal clusters."),
        PowerOfChoice,
        Norm,
        Lazy,
        _Sized.plain(
            "ornstein_uhlenbeck",
            "All train; the ``size`` whose update was the least expected say how it differs.",
        ),
        FixedRounds,
    )


class Evaluate(Section):
    """``every`` so many rounds, and after the last; ``parties``: also the spread of accuracy over the
    parties' own samples.
    """

    every: Count = 1
    parties: bool = True


class Checkpoint(Section):
    """``every`` so many rounds and at the end; keeps the last ``keep``, and the one with the best accuracy
    (or loss, for regression).
    """

    every: Count | None = 10
    keep: Count = 3
    best: bool = True


class Stop(Section):
    """A run ends early once an evaluation has at least this ``accuracy``, or at most this ``loss``, or when
    ``patience`` evaluations in a row were no better than the best before them.
    """

    accuracy: Share | None = None
    loss: float | None = None
    patience: Count | None = None


class StudentSection(Section):
    """After the last round, a smaller ``model`` learns to answer as the run's does, in so many ``steps``."""

    model: Model
    steps: Count = 1000
    temperature: Positive = 2.0


class Attack(Named):
    """The first so many ``parties`` lie. sign_flip: they send the opposite; gaussian: noise; label_flip: they
    learn the last class for the first, and so on; a_little: what a majority is still further from than they;
    inner_product: the opposite of all others' mean; nan: what is no number.
    """

    name: Literal["sign_flip", "gaussian", "label_flip", "a_little", "inner_product", "nan"]
    parties: Count = 1


class Simulate(Section):
    """Virtual time: the seconds that parties take for a round of local work. ``periods``: one for each party,
    or one for all; ``law``: what is drawn anew each time around that mean; ``links``: seconds more for each
    exchange; ``trace``: a file with a line for each party, the seconds of its rounds one after the other.
    ``attack``: parties that lie; alone it leaves time as it is.
    """

    periods: Annotated[tuple[Positive, ...], Field(min_length=1)] = (1.0,)
    law: Literal["constant", "exponential", "lognormal"] = "constant"
    spread: Positive = 0.5
    links: Annotated[tuple[NotNegative, ...], Field(min_length=1)] = (0.0,)
    trace: Path | None = None
    attack: Annotated[Attack, BeforeValidator(expand)] | None = None


class _Apart(Named):
    """``push``: a party sends after so many rounds; ``pull``: it fetches the model before every so many."""

    push: Count = 1
    pull: Count = 1


class Ssp(_Apart):
    """The fastest party is at most ``bound`` rounds ahead of the slowest; each arrival makes a version."""

    name: Literal["ssp"] = "ssp"
    bound: Annotated[int, Field(ge=0)] = 2


if TYPE_CHECKING:
    Pace = Named
else:
    Pace = one_of(
        "synchronous",
        Named.plain("synchronous", "All wait for the slowest of the cohort."),
        _Apart.plain("asynchronous", "Nobody waits: rounds are versions of the model."),
        Ssp,
    )


class Telemetry(Section):
    """What a run leaves behind. ``tensorboard`` and ``report`` null: where TensorBoard, and matplotlib, are
    installed. ``mlflow``, ``wandb``: also to these trackers. ``audit``: each rank's own account of what it
    sends; null: under ``data.local``.
    """

    progress: bool = True
    tensorboard: bool | None = None
    report: bool | None = None
    mlflow: bool = False
    wandb: bool = False
    audit: bool | None = None


class Comm(Section):
    """``threads`` null: the cores of this rank.

    ``timeout``: seconds that one wait may last; null: for ever (a dead rank ends the job anyway).
    ``transport``: what carries the collectives; horovod needs ``scripts/install_horovod.sh``. ``servers``: so
    many ranks, the last ones, host no party, and add up a part of all updates each. ``balance``: after a
    checkpoint parties move to ranks that have been faster. ``key``: a file that all sites have, without which
    no rank takes part.
    """

    transport: Literal["mpi", "horovod"] = "mpi"
    threads: Count | None = None
    timeout: Positive | None = None
    servers: Annotated[int, Field(ge=0)] = 0
    balance: bool = False
    key: Path | None = None


Device = Annotated[str, Field(pattern=r"^(auto|cpu|cuda(:\d+)?)$")]


class Parallel(Section):
    """How a party's model is divided into ``stages`` of layers; null: one for each device of the party.

    ``shards``: so many devices, one after the other, share each layer of a stage. ``party_ranks``: so many
    ranks, one after the other, are one party's, and share the stages. ``devices``: of each rank; null: what
    ``device`` says. For the others see :mod:`hpc_fl.parallel.plan`.
    """

    stages: Count | None = None
    party_ranks: Count = 1
    devices: Annotated[tuple[Device, ...], Field(min_length=1)] | None = None
    shards: Count = 1
    microbatches: Count = 4
    schedule: Literal["fill_drain", "1f1b", "zero_bubble"] = "1f1b"
    checkpointing: Literal["never", "except_last", "always"] = "never"
    balance: Literal["time", "parameters", "memory", "layers"] = "time"
    cuts: tuple[str, ...] = ()
    deferred_batchnorm: bool = True

    @property
    def total(self) -> int:
        """How many stages there are."""
        devices = self.party_ranks * max(1, len(self.devices or "1") // self.shards)
        return self.stages or (len(self.cuts) + 1 if self.cuts else devices)


class Config(Section):
    """A run, with the defaults of each key; the tuned digits example is ``digits.yaml`` beside this file."""

    name: Annotated[Text, Field(pattern=r"^[\w.+-]+$")] = "digits"
    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    rounds: Count = 30
    max_failed_rounds: Count | None = 3
    stop: Stop | None = None
    parties: Count = 10
    data: Data = Digits()
    partition: Partition = Dirichlet()
    model: Model = Cnn()
    training: Training = Training()
    parallel: Parallel = Parallel()
    cohort: Cohort = All()
    strategy: Strategy = FedAvg()
    exchange: ExchangeSection = ExchangeSection()
    privacy: Budget = Budget()
    pace: Pace | None = None
    simulate: Simulate | None = None
    student: StudentSection | None = None
    evaluate: Evaluate = Evaluate()
    checkpoint: Checkpoint = Checkpoint()
    telemetry: Telemetry = Telemetry()
    comm: Comm = Comm()
    device: Device = "auto"
    trace: bool = False
    runs: Path = Path("runs")

    @property
    def mode(self) -> Mode:
        """The mode in which the rounds are executed."""
        if self.partition.name == "vertical":
            return Mode.VERTICAL
        if self.exchange.topology is not None:
            return Mode.GOSSIP
        if self.streams:
            return Mode.STREAMING
        virtual = self.timing is not None
        if self.keeps_pace == "asynchronous":
            return Mode.VIRTUAL_ASYNCHRONOUS if virtual else Mode.ASYNCHRONOUS
        if self.keeps_pace == "ssp":
            return Mode.VIRTUAL_SSP if virtual else Mode.SSP
        if self.exchange.overlap:
            return Mode.OVERLAP
        if self.cohort.late == "next":
            return Mode.VIRTUAL_LATE_NEXT if virtual else Mode.LATE_NEXT
        if self.cohort.first or self.cohort.within:
            return Mode.VIRTUAL_DEADLINE if virtual else Mode.DEADLINE
        return Mode.VIRTUAL_SYNCHRONOUS if virtual else Mode.SYNCHRONOUS

    @property
    def timing(self) -> Simulate | None:
        """Whose time is simulated, and how; None where rounds take what they take."""
        alone = self.attack is not None and self.simulate == Simulate(attack=self.attack)
        return None if alone else self.simulate

    @property
    def attack(self) -> Attack | None:
        """Who lies."""
        return None if self.simulate is None else self.simulate.attack

    @property
    def keeps_pace(self) -> str:
        """How parties keep step: as configured, or as the strategy has it."""
        return self.strategy.spec.paces[0] if self.pace is None else str(self.pace.name)

    @property
    def keeps_optimizer(self) -> bool:
        """Whether parties' local optimisers remember their earlier rounds."""
        return self.training.keep_optimizer or self.strategy.spec.keeps_optimizer

    @property
    def sends_apart(self) -> dict[str, int]:
        """After how many rounds parties send (``push``), and before how many they fetch (``pull``)."""
        options = {} if self.pace is None else self.pace.options()
        return {key: options.get(key, 1) for key in ("push", "pull")}

    @property
    def streams(self) -> bool:
        """Whether the model travels in fragments, or late, while the parties train."""
        options = self.strategy.options() if issubclass(self.strategy.spec, DiLoCoSpec) else {}
        return bool(options.get("fragments", 1) > 1 or options.get("delay", 0))

    @property
    def in_real_time(self) -> bool:
        """Whether a thread of each rank trains while the ranks exchange, and no time is simulated."""
        aside = self.keeps_pace != "synchronous" or self.exchange.overlap or self.cohort.late == "next"
        return aside and self.timing is None

    @property
    def dense_algorithm(self) -> str:
        """What adds up float32: Horovod itself where it is the transport, unless an algorithm is named."""
        named = self.exchange.dense.algorithm
        return "mpi" if named == "auto" and self.comm.transport == "horovod" else named

    @model_validator(mode="after")
    def _pairings(self) -> Config:
        if problem := next(problems_of(self), None):
            raise ValueError(problem)
        return self
