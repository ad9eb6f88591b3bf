"""``benchmarks.parties``: its targets, and a round's bytes on the virtual cluster."""

import pytest

from benchmarks import parties
from hpc_fl.cluster.netlab import namespaces as netns

pytestmark = pytest.mark.not_in_ci

pytest.importorskip("transformers")


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_text("abcdefgh" * 500)
    return str(tmp_path / "text.txt")


def test_each_case_judges_the_mean_loss_by_its_own_target(text, monkeypatch):
    monkeypatch.setattr(parties, "run_worker", lambda *_, **__: [[1.0, 1.01], [1.0, 1.05]])
    cases = parties.run({"case": "allreduce,ring", "seeds": "0,1", "text": text})
    assert [[one.holds for one in records] for records in cases] == [[None, None, False], [None, None, True]]


@pytest.mark.root
@pytest.mark.usefixtures("mpi", "forked")
@pytest.mark.every_case
def test_one_bit_puts_an_eighteenth_of_the_bytes_on_a_hosts_interface(text, need):
    reason = netns.unavailable_reason("1gbit")
    need(not reason, reason)
    [[record]] = parties.run({"case": "link", "text": text})
    assert 1 / 32 < record.ratio <= 1 / 18
