"""The argument `groups` of from_torch: its column beside a collate_fn, and the parties' names."""

import pytest
import torch
from laws.torch_data import TRAINING, Net, Points, fit, open_session, same
from laws.training_laws import config
from torch import nn
from torch.utils.data import Subset, default_collate

import hpc_fl
from hpc_fl import from_torch
from hpc_fl.checkpoint.model_file import find_checkpoint, read_party
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.callbacks.party_names import PartyNames
from hpc_fl.errors import CheckpointError, DataError

BY_SITE = {"parties": 2, "partition": "natural"}
SITES = ["paris"] * 4 + ["oslo"] * 7
ROWS = [
    {"input_ids": [1 + i % 2] * (2 + i % 3), "label": i % 2, "site": site} for i, site in enumerate(SITES)
]


class Bag(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(3, 2)

    def forward(self, input_ids):
        return self.embedding(input_ids).mean(1)


@pytest.fixture
def pad():
    transformers = pytest.importorskip("transformers")
    tokenizers = pytest.importorskip("tokenizers")
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel({"[PAD]": 0}, "[PAD]"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, pad_token="[PAD]")
    return transformers.DataCollatorWithPadding(tokenizer)


@pytest.mark.parametrize("workers", [0, 1])
def test_a_collator_that_fails_on_the_column_trains_as_without_it(pad, workers, tmp_path):
    bare = [{"input_ids": row["input_ids"], "label": row["label"]} for row in ROWS]
    with_column = from_torch(ROWS, ROWS, groups="site", collate_fn=pad, workers=workers)
    without = from_torch(bare, bare, groups=SITES, collate_fn=pad)
    first = fit(with_column, tmp_path / "a", model=Bag, **BY_SITE)
    assert same(first, fit(without, tmp_path / "b", model=Bag, **BY_SITE))
    assert [row["site"] for row in ROWS] == SITES


def test_a_collator_that_accepts_the_column_gets_it(tmp_path):
    seen = set()

    def collate(samples):
        seen.update(sample.get("site") for sample in samples)
        return default_collate([(torch.tensor(row["input_ids"][:2]), row["label"]) for row in samples])

    fit(from_torch(ROWS, ROWS, groups="site", collate_fn=collate), tmp_path, model=Bag, **BY_SITE)
    assert seen == {"oslo", "paris"}


def test_the_error_for_another_column_does_not_ask_to_remove_the_groups(pad):
    rows = [row | {"note": "text"} for row in ROWS]
    with pytest.raises(DataError, match=r"columns note \(str\), input_ids \(list\), label \(int\): remove"):
        from_torch(rows, rows, groups="site", collate_fn=pad)


def grouped(groups=SITES):
    return from_torch(Points(11), Points(5, 50), groups=groups)


def weighted(weights):
    return {"strategy": {"name": "fedavg", "weighting": weights}, **BY_SITE}


@pytest.mark.parametrize(("first", "second"), [("oslo", "paris"), (9, 10), (1, 2)])
def test_groups_are_weighted_by_name_as_a_dictionarys_parties_and_still_by_id(first, second, tmp_path):
    groups = [second] * 4 + [first] * 7
    parts = {second: Subset(Points(11), range(4)), first: Subset(Points(11), range(4, 11))}
    by_name = weighted({first: 3, second: 1})
    session = fit(grouped(groups), tmp_path / "a", **by_name)
    given = fit(from_torch(parts, Points(5, 50)), tmp_path / "b", **by_name)
    assert session.parties.store.names == given.parties.store.names == (str(first), str(second))
    assert same(session, given)
    assert same(session, fit(grouped(groups), tmp_path / "c", **weighted({0: 3, 1: 1})))


def test_weights_by_id_stay_so_if_the_groups_are_the_same_digits_in_another_order(tmp_path):
    groups = [str(number) for number in range(11)]  # "10" is sorted before "2".
    weights = [1.0 + party**2 for party in range(11)]
    by_id = fit(grouped(groups), tmp_path / "a", **weighted(dict(enumerate(weights))) | {"parties": 11})
    assert same(by_id, fit(grouped(groups), tmp_path / "b", **weighted(weights) | {"parties": 11}))


def test_an_exported_number_is_an_id_before_a_group_but_a_dictionarys_name_before_an_id(tmp_path):
    def exported(data, folder):
        fit(data, tmp_path / folder, training=TRAINING | {"personal": ["*bias"]}, **BY_SITE)
        checkpoint = find_checkpoint(tmp_path / folder)
        return [torch.cat([*map(torch.ravel, read_party(checkpoint, key).values())]) for key in "012"]

    zero, one, two = exported(grouped([2] * 4 + [1] * 7), "groups")
    assert torch.equal(one, two)
    assert not torch.equal(zero, one)
    zero, one, two = exported(from_torch({1: Points(7), 2: Points(4)}, Points(5, 50)), "dictionary")
    assert torch.equal(zero, one)
    assert not torch.equal(one, two)


NOISE = [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 1.0, "where": "central"}]
SECURE = {"exchange": {"secure": {}}}


@pytest.mark.parametrize(
    "changes",
    [
        {"strategy": {"name": "fedavg", "weighting": "equal"}, "exchange": {"transforms": NOISE}},
        {"training": {"dp": {"multiplier": 1.0}}},
        SECURE | weighted({"oslo": 3, "paris": 1, "zagreb": 1}),
    ],
)
def test_a_private_or_secure_run_records_no_group(changes, tmp_path, capsys, caplog):
    fit(grouped(["zagreb"] * 3 + SITES[:8]), tmp_path, **BY_SITE | changes | {"parties": 3})
    assert "oslo" not in "".join(capsys.readouterr()) + caplog.text
    for path in tmp_path.rglob("*.json*"):
        assert "by_party" not in path.read_text()
        if "weighting" not in path.read_text():  # The user's own configuration is recorded as it is.
            assert "oslo" not in path.read_text()


@pytest.mark.parametrize(
    ("changes", "names"), [(BY_SITE, ["oslo", "paris"]), ({"parties": 2, "partition": "shuffle"}, ["0", "1"])]
)
def test_the_users_functions_get_the_partys_name(changes, names, tmp_path):
    trained = set()
    scored = set()

    def local(_model, _batches, context):
        trained.add((context.party, context.name))

    def evaluate(_model, _batches, context):
        scored.add((context.party, context.name))
        return {"loss": 1.0}

    settings = config(rounds=1, evaluate={"holdout": 0.3}, **changes)
    hpc_fl.train(settings, model=Net, dataset=grouped(), local=local, evaluate=evaluate, run_dir=tmp_path)
    assert trained == set(enumerate(names))
    assert scored == {(None, None), *enumerate(names)}


def test_the_local_function_of_a_private_run_gets_the_groups_name(tmp_path):
    names = set()

    def local(_model, _batches, context):
        names.add(context.name)

    settings = config(
        rounds=1, exchange={"transforms": NOISE}, accept=["noise_without_guarantee"], **weighted("equal")
    )
    hpc_fl.train(settings, model=Net, dataset=grouped(), local=local, run_dir=tmp_path)
    assert names == {"oslo", "paris"}


def test_named_groups_train_alike_on_two_ranks(tmp_path):
    alone = fit(grouped(), tmp_path / "a", **BY_SITE)
    for session in run_ranks(2, lambda transport: fit(grouped(), tmp_path / "b", transport, **BY_SITE)):
        assert session.parties.store.names == ("oslo", "paris")
        torch.testing.assert_close(session.federation.params, alone.federation.params)


def test_a_run_that_stored_no_names_resumes_and_one_with_other_names_does_not(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(PartyNames, "checkpoint_meta", lambda _: {})
        fit(grouped(), tmp_path / "a", rounds=1, **BY_SITE)
    resumed = fit(grouped(), tmp_path / "a", resume=True, **BY_SITE)
    assert same(resumed, fit(grouped(), tmp_path / "b", **BY_SITE))

    renamed = grouped([site.replace("paris", "rome") for site in SITES])
    with pytest.raises(CheckpointError, match="begun by oslo, paris"):
        open_session(renamed, tmp_path / "b", resume=True, rounds=3, **BY_SITE).run()
