"""A run that resumes on other ranks or machines ends near the runs that keep theirs.

The cases come from the registries, so a new topology, codec or collective is covered by itself.
"""

import shutil
from typing import get_args

import pytest
import torch
from laws.training_laws import QUIET

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression.specs import SPECS
from hpc_fl.config import exchange
from hpc_fl.config.load import sections_in
from hpc_fl.config.section import name_of
from hpc_fl.engine.features.gossip.topology import GROUPS
from hpc_fl.engine.rounds.registry import StateRegistry
from hpc_fl.gossip.topology import from_edges

ROUNDS = 40
PLACES = {"two": "ab", "three": "abc"}
"""The machine of each rank."""
OPTIONS = {"threshold": {"eps": 0.003}, "signsgd": {"scale": 0.003}, "randomk": {"ratio": 0.3}}
EIGHT_BITS = {"name": "qsgd", "width": 8, "rounding": "nearest"}
GOSSIP_CODECS = ("identity", "bf16", "onebit", "topk", "qsgd")
OWN_GRAPHS = {"custom": f"{__name__}:line", "file": {"name": "file", "path": "line.edges"}}


def line(parties):
    return from_edges([(i, i + 1) for i in range(parties - 1)], undirected=True)


def choices(section, key):
    return get_args(section.model_fields[key].annotation)


def codec_of(name):
    return {"name": name, **OPTIONS.get(name, {})}


def cases():
    for name in SPECS:
        for collective in exchange.ExchangeSection(codec=codec_of(name)).codec.spec.carried_by:
            yield f"{name}-{collective}", {"codec": codec_of(name), "collective": collective}
    for scheme in choices(exchange.SparseSection, "scheme"):
        yield f"topk-{scheme}-scheme", {"codec": "topk", "sparse": {"scheme": scheme}}
    for name in ("onebit", "topk", "qsgd"):
        yield f"{name}-two-levels", {"codec": name, "levels": 2}
    sections = sections_in(exchange.ExchangeSection.model_fields["topology"].annotation)
    for topology in sorted({name_of(one) for one in sections} - {"hierarchical"}):
        for name in GOSSIP_CODECS:
            # Public copies need neighbours that recur.
            method = "squeeze" if topology == "random_matching" and name in ("onebit", "topk") else "auto"
            section = {"codec": name, "topology": OWN_GRAPHS.get(topology, topology)}
            yield f"{topology}-{name}", section | {"gossip": {"method": method}}
    for between in choices(exchange.Hierarchical, "between"):
        for name in GOSSIP_CODECS:
            yield f"hierarchical-{between}-{name}", hierarchical(name, between=between)
    for method in ("choco", "squeeze"):
        yield f"hierarchical-{method}", hierarchical("topk") | {"gossip": {"method": method}}


def hierarchical(codec, **topology):
    return {"codec": codec, "topology": {"name": "hierarchical", **topology}}


def train(folder, hosts, section, rounds, start=None, **changes):
    """Return the result of a run that continues a copy of the folder `start`, if that is given."""
    if start is not None:
        shutil.copytree(start, folder)
    config = hpc_fl.make_config({
        "data": "digits", "parties": 8, "rounds": rounds, "model": {"name": "mlp", "hidden": [32]},
        "training": {"steps": 1, "executor": "loop", "optimizer": {"name": "SGD", "lr": 0.3}},
        "exchange": section, "evaluate": {"every": ROUNDS, "parties": False}, "comm": {"threads": 1},
        "checkpoint": {"every": None, "best": False}, "telemetry": QUIET, **changes,
    })  # fmt: skip

    def rank(transport):
        return hpc_fl.train(config, transport=transport, run_dir=folder, resume=start is not None)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hpc_fl.engine.features.gossip.topology.host_names", lambda _: list(hosts))
        return run_ranks(len(hosts), rank, timeout=300, hosts=hosts)[0]


def was_reset(folder):
    return "have changed, so the state" in (folder / "events.jsonl").read_text()


@pytest.fixture(autouse=True)
def _same_threads_afterwards():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def assert_ends_near_controls(folder, section, places, **changes):
    halfway = [
        train(folder / name, hosts, section, ROUNDS // 2, **changes).loss for name, hosts in places.items()
    ]
    loss = {
        (first, then): train(
            folder / f"{first}-{then}", hosts, section, ROUNDS, folder / first, **changes
        ).loss
        for first in places
        for then, hosts in places.items()
    }
    controls = [loss[name, name] for name in places]
    progress = min(halfway) - max(controls)
    assert progress > 0
    assert max(loss.values()) < max(controls) + 0.25 * progress, (halfway, loss)
    assert not any(was_reset(folder / f"{name}-{name}") for name in places)


@pytest.mark.parametrize("section", [pytest.param(section, id=name) for name, section in cases()])
def test_a_run_resumes_from_two_ranks_on_three_and_from_three_on_two(section, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "line.edges").write_text("".join(f"{i} {i + 1}\n" for i in range(7)))
    places = {"two": "aa", "three": "aab"} if "levels" in section else PLACES
    assert_ends_near_controls(tmp_path, section, places)


@pytest.mark.parametrize("strategy", ["dpsgd", "gradient_tracking", "d2"])
def test_hierarchical_gossip_resumes_when_the_same_ranks_are_on_other_machines(strategy, tmp_path):
    section = hierarchical(EIGHT_BITS if strategy == "d2" else "onebit", between="ring")
    assert_ends_near_controls(tmp_path, section, {"first": "aabc", "second": "abbc"}, strategy=strategy)
    assert was_reset(tmp_path / "first-second")


def test_hierarchical_gossip_does_not_drift_after_it_has_lost_a_rank(tmp_path):
    """Outdated copies move the models in every round, which shows once the learning rate has decayed."""
    training = {
        "steps": 1, "executor": "loop", "optimizer": {"name": "SGD", "lr": 0.2},
        "schedule": {"name": "CosineAnnealingLR", "T_max": 120},
    }  # fmt: skip
    settings = {"parties": 6, "training": training, "model": {"name": "mlp", "hidden": [128]}}
    section = hierarchical("onebit", group="rank")
    train(tmp_path / "start", "aaa", section, 60, **settings)
    kept, lost = (
        train(tmp_path / hosts, hosts, section, 120, tmp_path / "start", **settings).loss
        for hosts in ("aaa", "aa")
    )
    assert lost < 1.1 * kept


def test_hierarchical_gossip_resumes_on_machines_that_cannot_take_equally_many_parties(tmp_path):
    """The default graph between so many groups is directed."""
    assert_ends_near_controls(tmp_path, hierarchical("onebit"), {"six": "abcdef", "five": "abcde"}, parties=6)


@pytest.mark.every_case
@pytest.mark.parametrize("between", ["ring", "one_peer_exponential"])
@pytest.mark.parametrize("recorded", [True, False], ids=["recorded", "of an earlier release"])
def test_the_copies_are_reset_only_if_the_groups_have_changed(recorded, between, tmp_path, monkeypatch):
    section = hierarchical("onebit", between=between)

    def train_in(groups, folder, rounds, start=None):
        monkeypatch.setitem(GROUPS, "machine", lambda *_: groups)
        return train(tmp_path / folder, "a", section, rounds, start and tmp_path / start).loss

    first = [[0, 3, 4], [1, 5, 6], [2, 7]]
    undisturbed = train_in(first, "undisturbed", 6)
    with monkeypatch.context() as patch:
        if not recorded:
            patch.setattr(StateRegistry, "add_shared", lambda *_: None)
        train_in(first, "start", 4)
    assert train_in(first, "same", 6, "start") == undisturbed
    assert not was_reset(tmp_path / "same")
    # In the second case the same parties hold the copies, so only the weights have changed.
    for name, groups in {
        "fewer": [[0, 1, 2, 3], [4, 5, 6, 7]],
        "resized": [[0, 3, 4, 5, 6], [1], [2, 7]],
    }.items():
        train_in(groups, name, 6, "start")
        assert was_reset(tmp_path / name)
