"""The gate sees every send of a rank, refuses what must not leave, and keeps a site's errors at the site."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from laws.transport_laws import LAWS, split_in_two
from laws.window_laws import law_accumulated_values_add_up

from hpc_fl.checkpoint.agreement import on_every, on_root
from hpc_fl.comm import guard as guarding
from hpc_fl.comm import stalls
from hpc_fl.comm.gate import MessageKind, declare, failures, gate_of, protected, with_gate
from hpc_fl.comm.gate.catalogue import kinds_by_module
from hpc_fl.comm.gate.transport import GatedTransport
from hpc_fl.comm.launchers import launched
from hpc_fl.comm.threads.hub import Hub
from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.audit import Audit, outside_rounds
from hpc_fl.errors import CheckpointError, DataError, PrivacyError

PLAIN = MessageKind("plain", "numbers", "the numbers")
SECRET = MessageKind("secret", "numbers", "their sum", confidential=True, update=True)
ROOT = Path(__file__).parents[3]


def ones(n=6):
    return np.ones(n, np.float32)


def put(t):
    t.window(6).put(ones(), 1)


SENDS = {
    "send": (24, lambda t: t.send(ones(), 1)),
    "isend": (24, lambda t: t.isend(torch.ones(6), 1)),
    "persistent": (48, lambda t: t.persistent([(ones(), 1), (ones(), 2), (ones(), 0)], []).run()),
    "allreduce": (24, lambda t: t.allreduce(ones())),
    "iallreduce": (24, lambda t: t.iallreduce(split_in_two(torch.ones(6)))),
    "repeated_allreduce": (24, lambda t: t.repeated_allreduce(ones()).start()),
    "allgather": (24, lambda t: t.allgather(ones(), ones(18))),
    "allgatherv": (24, lambda t: t.allgatherv(ones(), ones(18), [6, 6, 6])),
    "gather": (24, lambda t: t.gather(ones(), ones(18), root=1)),
    "alltoall": (16, lambda t: t.alltoall(ones(), ones())),
    "alltoallv": (16, lambda t: t.alltoallv(ones(), [2, 2, 2], ones(), [2, 2, 2])),
    "broadcast": (24, lambda t: t.broadcast(ones())),
    "window": (24, put),
    "dup": (24, lambda t: t.dup().allreduce(ones())),
    "split": (24, lambda t: t.split(0).allreduce(ones())),
    "shrink": (24, lambda t: t.shrink().allreduce(ones())),
}
WITHOUT_PAYLOAD = {"recv", "irecv", "barrier", "revoke", "agree", "abort", "close"}


def test_every_method_of_a_transport_is_gated_and_tested():
    methods = {name for name, value in vars(Transport).items() if callable(value) and name[0] != "_"}
    assert methods == SENDS.keys() | WITHOUT_PAYLOAD
    assert methods <= vars(GatedTransport).keys()


@pytest.mark.parametrize("law", [*LAWS, law_accumulated_values_add_up])
def test_a_gated_transport_keeps_the_transport_laws(law):
    run_ranks(3, lambda t: law(declare(with_gate(t), PLAIN)))


@pytest.mark.parametrize("name", SENDS)
def test_every_send_is_counted_under_its_kind_and_form(name):
    nbytes, send = SENDS[name]

    def rank(transport):
        gated = with_gate(transport)
        gate_of(gated).secure = True
        send(protected(declare(gated, SECRET), "masked"))
        return [one.entry(noise=True) for one in gate_of(gated).take() if one.nbytes]

    expected = {"kind": "secret", "form": "masked", "noise": True, "calls": 1, "bytes": nbytes}
    assert run_ranks(3, rank)[0] == [expected]


@pytest.mark.parametrize("name", SENDS)
def test_an_unprotected_confidential_message_is_refused_before_it_is_sent(name, monkeypatch):
    posted = []
    post = Hub.put
    monkeypatch.setattr(Hub, "put", lambda *args: (posted.append(args), post(*args)))

    def rank(transport):
        gated = with_gate(transport)
        gate_of(gated).secure = True
        SENDS[name][1](declare(protected(declare(gated, PLAIN), "masked"), SECRET))

    with pytest.raises(PrivacyError, match=r"'secret'.*neither masked nor encrypted"):
        run_ranks(3, rank)
    from_rank_zero = [message for *_, sender, message in posted if sender == 0]
    assert not any(isinstance(message, bytes) or "array([1." in repr(message) for message in from_rank_zero)


def test_nothing_is_refused_that_does_not_leave_the_rank():
    alone = declare(with_gate(solo()), SECRET)
    gate_of(alone).secure = True
    alone.allreduce(ones())

    def rank(transport):
        gated = declare(with_gate(transport), SECRET)
        gate_of(gated).secure = True
        gated.send(ones(), transport.rank)
        gated.split(transport.rank).allreduce(ones())
        gated.allreduce(ones(0))

    run_ranks(2, rank)


def test_the_part_that_a_rank_keeps_for_itself_is_not_posted(monkeypatch):
    posted = []
    post = Hub.put
    monkeypatch.setattr(Hub, "put", lambda *args: (posted.append(args[-1]), post(*args)))

    def rank(t):
        t.gather(np.array([777.0 * (t.rank == 0)]), np.zeros(2))
        t.alltoall(777.0 * np.eye(2)[t.rank], np.zeros(2))

    run_ranks(2, rank)
    assert posted
    assert "777" not in repr(posted)


def test_a_transport_without_a_gate_is_not_wrapped():
    transport = solo()
    assert protected(declare(transport, SECRET), "masked") is transport
    assert gate_of(transport) is None


def test_an_accepted_undeclared_send_is_counted():
    def rank(transport):
        gated = with_gate(transport)
        gate_of(gated).refuse_undeclared = False
        for _ in range(3):
            gated.broadcast(ones())
        return [(one.kind.name, one.calls) for one in gate_of(gated).take()]

    assert run_ranks(2, rank) == [[("undeclared", 3)], []]


def test_a_gate_refuses_an_undeclared_send_and_names_the_sender():
    with pytest.raises(PrivacyError, match=f"{__name__}, line .* no declared kind"):
        run_ranks(2, lambda transport: with_gate(transport).allreduce(ones()))


def test_a_check_is_asked_before_each_send():
    def refuse(kind, protection):
        raise PrivacyError(f"no {kind.name} {protection}")

    def rank(transport):
        gated = with_gate(transport)
        gate_of(gated).checks.append(refuse)
        with pytest.raises(PrivacyError, match="no plain encrypted"):
            protected(declare(gated, PLAIN), "encrypted").allreduce(ones())
        return gate_of(gated).take()

    assert run_ranks(2, rank) == [[], []]


def test_the_set_up_is_logged_before_it_is_sent(tmp_path):
    gated = declare(with_gate(InProcessTransport(Hub(None), "world", range(2), 0)), PLAIN)
    gate = gate_of(gated)
    gate.open_log = lambda: Audit(tmp_path / "log", {})
    gate.write_ahead = True
    gated.iallreduce(ones(100))  # The other rank never comes.
    assert json.loads(outside_rounds(tmp_path / "log").read_text())["messages"][0]["bytes"] == 400


def test_stall_reports_are_counted():
    gate = gate_of(with_gate(solo()))
    state = stalls.RankState()
    state.ended = True
    assert state.changed()
    assert [one.kind.name for one in gate.take()] == ["stalls"]


@pytest.mark.parametrize(("helper", "failing"), [(on_every, 1), (on_root, 0)])
def test_an_error_on_one_rank_reaches_the_others_without_its_text(helper, failing):
    def rank(transport):
        def action():
            if transport.rank == failing:
                raise ValueError("cell 'Smith'")

        with pytest.raises(CheckpointError, match=f"rank {failing}: ValueError") as raised:
            helper(declare(with_gate(transport), PLAIN), action)
        return "Smith" in str(raised.value)

    assert run_ranks(3, rank) == [rank == failing for rank in range(3)]


def fail_under_guard(errors, folder=None, *, hosts=1):
    """Let the ranks raise ``errors`` inside a guard, or wait if theirs is None."""

    def rank(transport):
        transport.local_size //= hosts
        gated = with_gate(transport)
        gate_of(gated).private_folder = folder and folder / str(transport.rank)
        with guarding.guard(gated):
            if errors[transport.rank] is not None:
                raise errors[transport.rank]

    with pytest.raises(SystemExit):
        run_ranks(len(errors), rank)


def test_one_console_shows_each_text_of_an_error_once(capsys):
    fail_under_guard([DataError("shared"), DataError("cell 'Smith'"), DataError("shared")])
    assert sorted(capsys.readouterr().err.splitlines()) == [
        "DataError: shared",
        "rank 1: DataError: cell 'Smith'",
    ]


@pytest.mark.parametrize(
    "errors", [(DataError("own"), DataError("Smith")), (None, KeyError("Smith")), (None, SystemExit("Smith"))]
)
def test_text_that_mpirun_would_forward_is_stored_at_the_site(errors, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(guarding, "_AGREEMENT_SECONDS", 0.2)
    with monkeypatch.context() as under_mpirun:
        for name, value in {"RANK": "1", "SIZE": "2", "LOCAL_RANK": "0", "LOCAL_SIZE": "1"}.items():
            under_mpirun.setenv(f"OMPI_COMM_WORLD_{name}", value)
        launch = launched()
    monkeypatch.setattr(failures, "launched", lambda: launch)
    fail_under_guard(errors, tmp_path, hosts=2)
    printed = capsys.readouterr().err
    assert "Smith" not in printed
    assert f"rank 1: {type(errors[1]).__name__}: see error-0001.txt" in printed
    assert "Smith" in (tmp_path / "1" / "error-0001.txt").read_text()


def test_the_kinds_have_distinct_names():
    names = [kind.name for kinds in kinds_by_module().values() for kind in kinds]
    assert len(names) == len(set(names))


def test_the_manual_lists_the_declared_kinds():
    tool = runpy.run_path(str(ROOT / "docs" / "tools" / "disclosure_table.py"))
    page = tool["PAGE"].read_text()
    assert tool["render"](page) == page, "run python docs/tools/disclosure_table.py --write"
