"""A run notices parties that are not what the user meant, and names the columns that it cannot use."""

import cProfile

import numpy as np
import pytest
import torch
from laws.torch_data import Net, Points, open_session
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

import hpc_fl
from hpc_fl import from_torch
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.assemble.data.party_data import make_parties
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.session import Session
from hpc_fl.errors import DataError

BASE = Points(24)


class Wrapper(Dataset):
    def __init__(self, inner, idxs=None):
        self.inner = inner
        self.idxs = idxs or range(len(inner))

    def __len__(self):
        return len(self.idxs)

    def __getitem__(self, row):
        return self.inner[self.idxs[row]]


CUTS = {
    "subset": lambda rows: Subset(Points(24, noise=1.0), torch.tensor(rows)),
    "nested": lambda rows: Subset(Subset(BASE, rows), range(len(rows))),
    "joined": lambda rows: ConcatDataset(
        [Points(2, 30), Subset(ConcatDataset([Points(12), Points(12, 12)]), rows)]
    ),
    "wrapped": lambda rows: Wrapper(Subset(BASE, rows)),
    "own subset": lambda rows: Wrapper(BASE, rows),
    "list": lambda rows: [BASE[row] for row in rows],
    "tensors": lambda rows: TensorDataset(BASE.x[rows], torch.tensor(BASE.targets)[rows]),
}


def outcome(data_of, *, resumed=False, **settings):
    """Return the error or the warnings that both of two ranks get."""

    def rank(transport):
        given = hpc_fl.make_config(settings), data_of(transport.rank), transport, torch.device("cpu")
        try:
            notes = make_parties(*given, before=ResumeInfo(resumed=resumed)).notes
        except DataError as error:
            return f"error: {error}"
        return " ".join(note for note in notes if note.startswith("warning"))

    (found,) = set(run_ranks(2, rank))
    return found


def split(cut, seed):
    a, b, c, d = map(cut, np.random.default_rng(seed).permutation(24).reshape(4, 6).tolist())
    return from_torch({"a": a, "b": b}, {"a": c, "b": d})


@pytest.mark.parametrize("cut", CUTS.values(), ids=CUTS)
def test_ranks_must_split_the_parties_alike(cut):
    assert not outcome(lambda _: split(cut, 0))
    found = outcome(lambda rank: split(cut, rank))
    assert (found[:5], "seed the split" in found) == ("error", True)
    assert outcome(lambda rank: split(cut, rank), resumed=True).startswith("warning")


@pytest.mark.parametrize("view", [Subset, Wrapper])
@pytest.mark.parametrize(
    "loaded",
    [lambda _: [0, 1], lambda rank: [rank, 1 - rank], lambda rank: [rank]],
    ids=["alike", "reordered", "own"],
)
@pytest.mark.parametrize("distinct", [24, 5])
def test_ranks_may_pool_and_split_the_sites_in_their_own_ways(view, loaded, distinct):
    def rank(transport):
        sites = loaded(transport.rank)
        draws = np.random.default_rng(transport.rank)
        pool = [BASE[(12 * site + row) % distinct] for site in sites for row in range(12)]
        rows = [12 * (site in sites and sites.index(site)) + draws.permutation(12) for site in (0, 1)]
        sets = (
            {site: view(pool, rows[site][part].tolist()) for site in (0, 1)}
            for part in (slice(8), slice(8, 12))
        )
        config = hpc_fl.make_config({"cohort": {"name": "uniform", "size": 1}})
        return make_parties(config, from_torch(*sets), transport, torch.device("cpu"))

    for parties in run_ranks(2, rank):
        assert "different samples" in parties.why_unreadable
        assert "warning" not in " ".join(parties.notes)


def test_parties_that_overlap_by_an_unseeded_split_warn_and_void_an_epsilon():
    def data(rank):
        halves = np.random.default_rng(rank).permutation(24).reshape(2, 12).tolist()
        return from_torch({party: Subset(BASE, halves[party]) for party in (0, 1)}, Points(6, 30), classes=3)

    assert outcome(data).startswith("warning")
    assert "error: from_torch" in outcome(
        data, training={"dp": {"norm": 1.0, "multiplier": 1.0}, "batch_size": 4}
    )


class Unsearchable(dict):
    """Like SciPy's DOK matrix or a lazy proxy, it raises when it is looked at."""

    def fail(self):
        raise ValueError("ambiguous")

    __bool__ = fail
    __class__ = property(fail)


@pytest.mark.parametrize(
    "held", [Unsearchable, lambda: [Unsearchable()] * 99, lambda: torch.eye(24).to_sparse()]
)
def test_a_probe_that_fails_ends_no_run(held):
    dataset = Wrapper(BASE)
    dataset.held = held()
    assert len(from_torch(dataset, BASE, workers=1).train) == 24
    assert not outcome(
        lambda _: from_torch(dict.fromkeys("abc", dataset), BASE), cohort={"name": "uniform", "size": 2}
    )


@pytest.mark.parametrize("view", [Subset, Wrapper])
def test_parties_over_one_concatenation_start_with_linear_work(view):
    def calls(parties):
        joined = ConcatDataset([Subset(BASE, [0, 1]) for _ in range(parties)])
        with cProfile.Profile() as profile:
            from_torch({party: view(joined, [2 * party, 2 * party + 1]) for party in range(parties)}, BASE)
        return sum(entry.callcount for entry in profile.getstats())

    assert calls(70) * 2.2 > calls(140)


def test_another_order_and_placeholders_for_other_ranks_parties_are_no_error():
    assert not outcome(lambda rank: from_torch({"a": Subset(BASE, [rank, 1 - rank])}, BASE))

    def own(rank):
        return from_torch({0: [BASE[0]] * 6, 1: [BASE[0]] * 6} | {rank: Points(6, 6 * rank)}, BASE)

    assert not outcome(own)


def test_the_run_warns_if_ids_that_it_uses_do_not_follow_the_dictionary():
    def clients(pattern, weighting=(1,) * 12):
        return outcome(
            lambda _: from_torch({pattern.format(n): BASE for n in range(12)}, BASE),
            strategy={"weighting": weighting},
        )

    assert "client_10 is party 2" in clients("client_{}")
    assert clients("client_{:02}") == clients("{}") == clients("client_{}", "samples") == ""


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "the 4 groups are pooled"),
        ({"training": {"dp": {"norm": 1.0, "multiplier": 1.0}, "batch_size": 4}}, "the groups are pooled"),
        ({"partition": "dirichlet"}, None),
    ],
)
def test_groups_are_pooled_with_a_warning_unless_a_partition_is_chosen(changes, expected, tmp_path):
    data = from_torch(Points(60), BASE, groups=np.arange(60) % 4)
    config = hpc_fl.make_config({"parties": 2, **changes})
    notes = " ".join(Session(config, solo(), model=Net, dataset=data, run_dir=tmp_path).parties.notes)
    assert expected in notes if expected else "pooled" not in notes


@pytest.mark.parametrize(
    ("value", "model", "options"),
    [(7, Net, {}), ("a", None, {}), (None, Net, {}), ("a", Net, {"collate_fn": torch.tensor})],
)
def test_an_id_column_that_cannot_be_used_is_named(value, model, options, tmp_path):
    rows = [{"x": x, "row_id": value, "label": y} for x, y in BASE]
    with pytest.raises(hpc_fl.HpcFlError, match=r"row_id.*[rR]emove"):
        open_session(from_torch(rows, rows, **options), tmp_path, model=model)
