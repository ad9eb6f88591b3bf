"""Elastic runs whose sites are threads, which die, freeze and return at scripted moments.

The groups are formed here and not by a coordinator, so no test depends on a time limit.
"""

import threading
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from site_runs import SECURE, write_tables

import hpc_fl
from hpc_fl.comm.gate import Gate
from hpc_fl.comm.membership_protocol import Rules, Ticket
from hpc_fl.comm.threads.hub import Hub
from hpc_fl.comm.threads.transport import InProcessTransport
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.elastic.loop import Attempt
from hpc_fl.elastic.membership.base import Generation, Membership
from hpc_fl.errors import DeadRanksError

LIMIT = 120
PLAIN = SECURE | {
    "data": {"name": "files", "local": True, "target": "y", "classes": 2, "prepare": "none"},
    "exchange": {},
    "training": {"executor": "loop"},
    "comm": {"threads": 1},
    "device": "cpu",
}
MASKED = {"exchange": {"secure": {}}}


class Killed(BaseException):
    """Unwinds the thread of a site that has died."""


@dataclass
class Fault:
    """A site fails just before a message: the ``message``-th of ``kind`` after its commit of ``round``."""

    round: int
    message: int = 0
    kind: str | None = None
    freezes: bool = False
    armed: bool = False
    happened: bool = False


class Member(Membership):
    """One worker. A generation begins when all workers that are not lost wait for it."""

    def __init__(self, sites, name):
        super().__init__("run", Rules(wait=LIMIT))
        self.sites = sites
        self.name = name
        self.generation = None
        self.is_waiting = False

    def form(self):
        self.leave()
        sites = self.sites
        before = self.generation
        with sites.changed:
            self.is_waiting = True
            if self not in sites.members:
                sites.newcomers.append(self)
            sites.form_if_ready()
            assert sites.changed.wait_for(lambda: self.generation is not before, LIMIT)
        return self.generation

    def leave(self):
        if self.generation is not None:
            self.generation.transport.revoke()

    def finish(self, code=0):
        self.generation.transport.barrier()

    @property
    def joining(self):
        return bool(self.sites.newcomers)

    def close(self):
        with self.sites.changed:
            if self in self.sites.members:
                self.generation.transport.leave()
                self.sites.members.remove(self)
                self.sites.form_if_ready()


@dataclass
class Sites:
    """The tables and folders of one-letter sites, and what their last run has sent and committed.

    Attributes:
        settings: The configuration that all sites share.
        own: Further sections of each site's configuration.
        options: Further arguments of each site's call of ``train``.
        shared: Whether all sites use one run folder.
        results: For each site, the Result or the error of each of its processes.
        commits: The snapshots that each site has committed, by round.
        sent: The buffers that each site has posted, with the number of the generation.
        kinds: The kinds that each site has sent, with the number of the generation.
    """

    home: Path
    settings: dict
    own: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    shared: bool = False

    def __post_init__(self):
        write_tables(self.home, "abcde", (60, 70, 80, 90, 100))
        for site in "abcde":
            (self.home / f"ward-{site}").mkdir()
            (self.home / f"{site}.csv").rename(self.home / f"ward-{site}" / f"{site}.csv")

    def folder(self, site):
        return self.home / "run" if self.shared else self.home / f"ward-{site}" / "run"

    def records(self, site):
        assert (self.folder(site) / "metrics.jsonl").exists(), self.results
        return read_jsonl(self.folder(site) / "metrics.jsonl")

    def config(self, site):
        tree = {**PLAIN, **self.settings}
        table = self.home / f"ward-{site}" / f"{site}.csv"
        tree["data"] = {**tree["data"], "train": str(table) if table.exists() else None}
        for key, section in self.own.get(site, {}).items():
            tree[key] = {**tree.get(key, {}), **section}
        return hpc_fl.make_config({**tree, "runs": str(table.parent / "runs")})

    def run(self, founders="abcd", faults=None, returns=None, *, resume=False):
        """Train until every thread has ended. ``returns`` names the site that joins after each round."""
        self.faults = dict(faults or {})
        self.returns = dict(returns or {})
        self.resume = resume
        self.changed = threading.Condition()
        self.generations = 0
        self.threads = []
        self.members = []
        self.newcomers = []
        self.frozen = {}
        self.local = threading.local()
        self.results = defaultdict(list)
        self.sent = defaultdict(list)
        self.kinds = defaultdict(list)
        self.commits = defaultdict(dict)
        self.facts = {}
        for lock in self.home.rglob("lock.json"):  # The process of a killed thread seems to be alive.
            lock.unlink()
        Ticket("127.0.0.1", 1, "secret").write(self.home / "elastic.json")
        with self._patched():
            self.members += [Member(self, f"worker{slot}@{site}") for slot, site in enumerate(founders)]
            for slot, member in enumerate([*self.members]):
                self._start(member, slot)
            for thread in self.threads:
                thread.join(LIMIT)
                assert not thread.is_alive(), self.results
        return self

    def result(self, site):
        """Return the Result of a site's last process, or raise its error."""
        outcome = self.results[site][-1]
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def error(self):
        """Return the error that has ended the run. A site may leave the group before the others have it."""
        outcomes = [outcome for of_site in self.results.values() for outcome in of_site]
        assert not any(isinstance(outcome, hpc_fl.Result) for outcome in outcomes)
        return next(outcome for outcome in outcomes if isinstance(outcome, Exception))

    def form_if_ready(self):
        if self.members and all(member.is_waiting for member in self.members):
            self.members += self.newcomers
            self.newcomers = []
            self.generations += 1
            hub = Hub(LIMIT)
            names = [member.name for member in self.members]
            for rank, member in enumerate(self.members):
                transport = InProcessTransport(hub, "world", range(len(names)), rank)
                member.generation = Generation(self.generations, transport, names, names)
                member.is_waiting = False
        self.changed.notify_all()

    def _start(self, member, slot):
        site = member.name[-1]

        def work():
            self.local.member = member
            self.local.site = site
            self.local.slot = slot
            options = {"join": self.home} if slot is None else {"elastic": True, "resume": self.resume}
            options |= {"run_dir": self.folder(site), **self.options.get(site, {})}
            try:
                self.results[site].append(hpc_fl.train(self.config(site), **options))
            except BaseException as error:
                # An error that all ranks raise ends the job with a SystemExit.
                cause = error.__cause__ if type(error) is SystemExit else None
                self.results[site].append(cause or error)

        self.threads.append(threading.Thread(target=work, daemon=True))
        self.threads[-1].start()

    def _bring_back(self, site):
        if site in self.frozen:
            self.frozen.pop(site).set()
        else:
            self._start(Member(self, f"worker{len(self.threads)}@{site}"), None)
        with self.changed:
            assert self.changed.wait_for(lambda: self.newcomers, LIMIT)

    def _before_message(self, kind):
        site = self.local.site
        member = self.local.member
        fault = self.faults.get(site)
        if fault is None or not fault.armed or fault.happened or fault.kind not in (None, kind.name):
            return
        fault.message -= 1
        if fault.message >= 0:
            return
        fault.happened = True
        if fault.kind in ("updates", "commits"):  # All sites send these, and shall have got as far.
            others = [peer.name[-1] for peer in self.members if peer is not member]
            with self.changed:
                assert self.changed.wait_for(
                    lambda: all(self.kinds[other][-1][1] == fault.kind for other in others), LIMIT
                )
        if not fault.freezes:
            raise Killed
        self.frozen[site] = woken = threading.Event()
        member.close()
        assert woken.wait(LIMIT)
        raise DeadRanksError("the group has moved on", ())

    def _patched(self):
        admit = Gate.admit
        commit = Attempt.commit
        put = Hub.put
        local = self.local
        start = threading.Thread.start

        def starting(thread):  # A site's background threads belong to that site.
            inherited = dict(vars(local))
            run = thread.run

            def run_as_site():
                vars(local).update(inherited)
                run()

            thread.run = run_as_site
            start(thread)

        def admitting(gate, kind, protection, nbytes):
            self._before_message(kind)
            with self.changed:
                self.kinds[local.site].append((local.member.generation.number, kind.name))
                self.changed.notify_all()
            admit(gate, kind, protection, nbytes)

        def posting(hub, key, rank, message):
            if len(hub.members[key[0]]) > 1:
                self.sent[local.site].append((local.member.generation.number, message))
            put(hub, key, rank, message)

        def committing(attempt, snapshot, droppable):
            verdict = commit(attempt, snapshot, droppable)
            states = snapshot.parties.items()
            self.commits[local.site].setdefault(snapshot.round, []).append(
                {"shared": _cloned(snapshot.tensors)} | {party: _cloned(state) for party, state in states}
            )
            if (fault := self.faults.get(local.site)) and snapshot.round >= fault.round:
                fault.armed = True
            if attempt.transport.rank == 0 and snapshot.round in self.returns:
                self._bring_back(self.returns.pop(snapshot.round))
            return verdict

        def membership(_ticket, facts, **_):
            self.facts[local.site] = facts
            return local.member

        def ticket():
            return Ticket("127.0.0.1", 1, "secret", slot=local.slot)

        stack = ExitStack()
        for patch in (
            mock.patch.object(threading.Thread, "start", starting),
            mock.patch.object(Gate, "admit", admitting),
            mock.patch.object(Hub, "put", posting),
            mock.patch.object(Attempt, "commit", committing),
            mock.patch.object(Ticket, "from_environment", ticket),
            mock.patch("hpc_fl.engine.features.elastic.worker.StoreMembership", membership),
            mock.patch("hpc_fl.privacy.opened_log.cache_path", lambda name: self.home / local.site / name),
        ):
            stack.enter_context(patch)
        return stack


def _cloned(tensors):
    return {name: tensor.clone() for name, tensor in tensors.items()}
