"""Map-style torch data sets: their labels, partitions, parties and mistakes."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from laws.torch_data import TRAINING, Net, Points, Stream, fit, numbers, open_session, same
from torch.nn.functional import cross_entropy
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset, default_collate, random_split

import hpc_fl
from hpc_fl import from_torch
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.training.batching.batches import LocalSteps, plan_batches


def arrays(train, test, **more):
    parts = [part for one in (train, test) for part in (one.x, torch.tensor(one.targets))]
    return hpc_fl.from_arrays("arrays", *parts, **more)


def configured():
    return from_torch(Points(31), Points(7, 50))


def test_one_partys_weights_equal_those_of_a_plain_dataloader_loop(tmp_path):
    train = Points(23)
    session = fit(from_torch(train, Points(7, 50)), tmp_path, parties=1, rounds=1)
    plan = plan_batches(LocalSteps(4, epochs=2), np.array([23]), [0], session.context.config.seed, 0)
    batches = [rows[0, : size[0]].tolist() for rows, size in zip(plan.rows, plan.sizes, strict=True)]
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in DataLoader(train, batch_sampler=batches):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    # The round adds the update to the received weights, which rounds once more.
    torch.testing.assert_close(session.result.model.state_dict(), model.state_dict(), rtol=0, atol=1e-6)
    assert not torch.allclose(model[0].weight, Net()[0].weight, atol=1e-2)


@pytest.mark.parametrize(
    "changes",
    [
        {"partition": "dirichlet"},
        {"partition": "shards"},
        {"partition": {"name": "quantity", "alpha": 1.0}},
        {"partition": {"name": "sample", "size": 9}},
        {"partition": "natural"},
        {"partition": "features"},
        {"evaluate": {"holdout": 0.3}},
        {"simulate": {"attack": {"name": "label_flip", "parties": 1}}},
    ],
    ids=str,
)
def test_a_run_on_demand_equals_the_run_on_arrays(changes, tmp_path):
    train = Points(31)
    test = Points(7, 50)
    owners = np.arange(31) % 4
    changes = changes | {"training": TRAINING | {"executor": "loop"}}
    lazy = fit(from_torch(train, test, groups=[f"w{n}" for n in owners]), tmp_path / "lazy", **changes)
    kept = fit(arrays(train, test, groups=owners), tmp_path / "kept", **changes)
    assert (lazy.parties.store.on_demand, kept.parties.store.on_demand) == (True, False)
    assert same(lazy, kept)
    assert lazy.result.loss == pytest.approx(kept.result.loss)
    assert lazy.result.outcome.scores.party_accuracy == pytest.approx(
        kept.result.outcome.scores.party_accuracy
    )


def test_labels_come_through_wrappers_without_decoding():
    one = Points(400)
    other = Points(301, 400)
    part, _ = random_split(ConcatDataset([one, Subset(other, range(0, 301, 2))]), [500, 51])
    data = from_torch(part, Points(7))
    assert len(one.read + other.read) == 3
    assert data.train.labels.tolist() == [label for _, label in part]
    assert data.classes == 3


def test_labels_that_the_model_does_not_learn_only_serve_the_partition(tmp_path):
    data = from_torch(Points(6), Points(3), labels=list("bbaacc"))
    assert (data.train.labels.tolist(), data.classes) == ([1, 1, 0, 0, 2, 2], None)
    with pytest.raises(DataError, match="Pass classes"):
        open_session(data, tmp_path, model=None)


@pytest.mark.parametrize("labels", [[0, 0, 1] * 3 + [0], [0, 1, 2, 0, 2, 1, 0, 1, 2, 0]])
def test_labels_that_equal_only_some_targets_are_not_taken_for_them(labels):
    assert not from_torch(Points(10), labels=labels).parties["torch data"].train.labels_are_targets


def test_targets_that_the_data_set_renumbers_do_not_give_the_classes():
    class Binary(Points):
        def __getitem__(self, index):
            return self.x[index], self.targets[index] % 2

    assert from_torch(Binary(10), Binary(4)).classes is None


def test_declared_classes_count_without_labels():
    stream = Stream(9)
    stream.classes = list("wxyz")
    assert from_torch(stream).classes == 4


def test_a_built_in_model_takes_dictionaries_with_one_input(tmp_path):
    def data(**more):
        samples = [{"image": x, "label": y, **more} for x, y in Points(9)]
        return from_torch(samples, samples)

    pairs = fit(from_torch(Points(9), Points(9)), tmp_path / "pairs", model=None)
    assert same(pairs, fit(data(), tmp_path / "dictionaries", model=None))
    with pytest.raises(DataError, match=r"takes one tensor.*Remove the other columns"):
        open_session(data(index=1), tmp_path / "two", model=None)
    with pytest.raises(DataError, match="features of one tensor"):
        open_session(data(), tmp_path / "features", partition="features")


def test_plain_tensors_stay_in_memory_and_other_samples_can_be_kept_there(tmp_path):
    train = Points(31)
    tensors = Subset(TensorDataset(train.x, torch.tensor(train.targets)), range(31))
    vmap = {"training": TRAINING | {"executor": "vmap"}}
    kept = fit(from_torch(tensors, Points(7, 50)), tmp_path / "tensors", **vmap)
    assert same(kept, fit(from_torch(train, Points(7, 50), on_demand=False), tmp_path / "read", **vmap))


def test_a_store_on_demand_refuses_whole_tensors(tmp_path):
    store = open_session(configured, tmp_path).parties.store
    for access in (lambda: store.x, lambda: store.y, lambda: store[0]):
        with pytest.raises(DataError, match="read on demand"):
            access()


def test_batches_are_fetched_with_getitems(tmp_path):
    class Batched(Points):
        def __getitems__(self, indices):
            calls.append(len(indices))
            return [self[index] for index in indices]

    calls = []
    train = Batched(24)
    fit(from_torch(train, Points(7)), tmp_path)
    assert sum(calls) == len(train.read)
    assert calls.count(4) >= 24


def test_named_parties_keep_their_samples_and_need_no_test_samples(tmp_path):
    sets = {"oslo": Points(9, 20), "bern": Points(5)}
    seen = []
    session = fit(from_torch(sets, {"oslo": Points(4, 50)}), tmp_path, seen=seen, rounds=1, parties=7)
    assert (session.parties.store.names, session.parties.sizes.tolist()) == (("bern", "oslo"), [5, 9])
    assert sorted(numbers(seen[:4])) == sorted([*range(5)] * 2)
    assert list(session.result.outcome.scores.by_party) == ["oslo"]


@pytest.mark.parametrize("ranks", [2, 4])
def test_a_rank_opens_only_its_own_parties(ranks, tmp_path):
    def go(transport):
        opened = []
        sets = {n: lambda n=n: opened.append(n) or Points(5 + n, 9 * n) for n in (10, 2, 1)}
        return fit(from_torch(sets, Points(7)), tmp_path / str(transport.size), transport), opened

    ((alone, _),), found = run_ranks(1, go), run_ranks(ranks, go)
    assert [opened for _, opened in found] == {2: [[1, 10], [2]], 4: [[1], [2], [10], [1]]}[ranks]
    torch.testing.assert_close(found[0][0].federation.params, alone.federation.params)
    assert found[0][0].parties.fingerprint() == alone.parties.fingerprint()


def test_local_sites_train_like_named_parties(tmp_path):
    sets = {"a": Points(9), "b": Points(6, 20)}
    tests = {"a": Points(4, 50)}

    def go(transport):
        name = "ab"[transport.rank]
        mine = from_torch(sets[name], tests.get(name), name=name)
        return fit(mine, tmp_path / "local", transport, data={"local": True})

    together = fit(from_torch(sets, tests), tmp_path / "named")
    for site in run_ranks(2, go):
        torch.testing.assert_close(site.federation.params, together.federation.params)
        assert site.result.loss == pytest.approx(together.result.loss)


@pytest.mark.parametrize("wrap", [lambda one: one, lambda one: {"a": one}], ids=["pooled", "named"])
def test_a_resumed_run_notices_other_data_despite_augmentation(wrap, tmp_path):
    fit(from_torch(wrap(Points(12, noise=1.0)), Points(7)), tmp_path, rounds=1)
    with pytest.raises(ConfigError, match="other data"):
        fit(from_torch(wrap(Points(12, 3, noise=1.0)), Points(7)), tmp_path, resume=True)


def test_online_data_are_read_again_by_new_workers(tmp_path):
    def arriving(round_):
        return from_torch(Points(6, 6 * round_), Points(7), workers=1)

    seen = []
    fit(arriving, tmp_path, seen=seen, data={"online": 1})
    assert (set(numbers(seen[:6])), set(numbers(seen[6:]))) == (set(range(6)), set(range(6, 12)))


def test_a_configuration_can_name_a_function_that_returns_torch_data(tmp_path):
    section = {"name": f"{__name__}:configured"}
    session = fit(None, tmp_path, data=section, model=None)
    assert session.parties.store.on_demand
    assert MemoryPlan(session.context.config).peaks


def test_classes_that_are_read_from_private_labels_void_the_epsilon():
    assert from_torch(Points(9), Points(2)).provenance.across_parties
    assert not from_torch(Points(9), Points(2), classes=3).provenance.across_parties


PRIVATE = {"training": TRAINING | {"dp": {"norm": 1.0, "multiplier": 1.0}}}


def test_named_parties_do_not_reveal_that_no_label_is_positive(tmp_path):
    negative = Subset(Points(9), [0, 3, 6])
    session = open_session(from_torch({"a": negative}, negative), tmp_path, **PRIVATE)
    assert session.parties.dataset.classes == 2


@pytest.mark.parametrize("wrap", [lambda one: one, lambda one: {"a": one}], ids=["pooled", "named"])
@pytest.mark.parametrize(("noise", "collate"), [(0.0, None), (1.0, None), (0.0, default_collate)])
def test_samples_that_are_read_into_memory_together_void_the_epsilon(wrap, noise, collate, tmp_path):
    data = from_torch(wrap(Points(9, noise=noise)), Points(4), collate_fn=collate, on_demand=False)
    reasons = open_session(data, tmp_path, accept=["noise_without_guarantee"], **PRIVATE).parties.unbounded
    assert ["on_demand=False" in reason for reason in reasons] == ([True] if noise or collate else [])


def with_classes(*names):
    points = Points(6)
    points.classes = list(names)
    return points


@pytest.mark.parametrize(
    ("train", "options", "message"),
    [
        ({"a": Points(4), "b": 7}, {}, "party b: got int"),
        ({"b": DataLoader(Points(4))}, {}, "party b: got DataLoader.*loader.dataset"),
        ({"b": (one for one in Points(4))}, {}, "party b: .*read only once"),
        ({"b": lambda: 1 / 0}, {}, "party b cannot be opened: ZeroDivisionError"),
        ({"train": Points(4), "test": Points(4)}, {}, "splits"),
        ({"a": with_classes(*"xyz"), "b": with_classes(*"xzw")}, {}, "label 1 means 'z' in party b"),
        ({"a": Points(4)}, {"collate_fn": lambda _: 1 / 0}, "party a: collate_fn failed"),
        ({"a": Points(4)}, {"classes": 1}, "party a has the label 2"),
        ({"a": Points(4)}, {"classes": 2}, "label 2 in train, but classes is 2"),
        (Points(4), {"classes": ["cat", "dog"]}, "Pass the number of classes"),
        ({"a": Points(4), "b": [({"x": 1.0}, 0)]}, {}, "form of a batch"),
        ([Points(4), Points(4)], {}, "data sets instead of samples"),
        (torch.ones(4, 5), {}, "from_arrays"),
        (Points(4), {"labels": [0, 1]}, "each of the 4 samples"),
        (Points(4), {"workers": -1}, "workers: got -1"),
    ],
)
def test_mistakes_are_named_before_training(train, options, message, tmp_path):
    with pytest.raises(DataError, match=message):
        open_session(from_torch(train, Points(4), **options), tmp_path)


@pytest.mark.parametrize("bare", [Points(4), DataLoader(Points(4)), (Points(4), Points(4)), {"a": Points(4)}])
def test_unwrapped_torch_data_point_to_from_torch(bare, tmp_path):
    for given in (bare, lambda: bare):
        with pytest.raises(DataError, match=r"Pass hpc_fl\.from_torch"):
            open_session(given, tmp_path)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"training": {"executor": "vmap"}}, "executor: vmap needs.*on_demand=False"),
        ({"data": {"augment": {"size": 20, "noise": 0.1}}}, "data.augment needs"),
        ({"partition": "natural"}, "Pass groups"),
    ],
)
def test_options_that_need_more_than_batches_are_rejected_by_name(changes, message, tmp_path):
    with pytest.raises(hpc_fl.HpcFlError, match=message):
        open_session(configured, tmp_path, **changes)


@pytest.mark.slow
def test_hugging_face_columns_give_labels_and_groups_in_every_format(tmp_path):
    datasets = pytest.importorskip("datasets")
    points = Points(31)
    decoded = []
    columns = {"input": points.x.tolist(), "label": points.targets, "user": [f"u{n % 3}" for n in range(31)]}
    plain = datasets.Dataset.from_dict(columns).shuffle(seed=0)

    def decode(rows):
        decoded.extend(rows["label"])
        return {"input": torch.tensor(rows["input"]), "label": rows["label"]}

    runs = []
    for number, one in enumerate([plain.with_transform(decode), plain, plain.with_format("torch")]):
        data = from_torch(one, one.select(range(7)), groups="user")
        assert number or len(decoded) == 6
        assert data.train.labels.tolist() == list(plain["label"])
        runs.append(fit(data, tmp_path / str(number), partition="natural"))
    assert same(runs[0], runs[1])
    assert same(runs[0], runs[2])
    streams = {"a": plain.to_iterable_dataset(4).shuffle(seed=1, buffer_size=5)}
    steps = {"training": {"steps": 5, "batch_size": 4}}
    whole = fit(from_torch(streams, plain), tmp_path / "whole", rounds=4, **steps)
    fit(from_torch(streams, plain), tmp_path / "cut", **steps)
    assert same(whole, fit(from_torch(streams, plain), tmp_path / "cut", rounds=4, resume=True, **steps))
    with pytest.raises(DataError, match="splits"):
        from_torch(plain.train_test_split(0.2))
    with pytest.raises(DataError, match="got DatasetDict"):
        open_session(plain.train_test_split(0.2), tmp_path / "bare")


def timm_folder(class_to_idx):
    """Return samples that record their classes as timm's ImageDataset does."""
    dataset = Points(6)
    dataset.reader = SimpleNamespace(class_to_idx=class_to_idx)
    return dataset


def test_a_timm_folder_that_lacks_a_class_is_refused_with_timms_remedy():
    complete = timm_folder({"bag": 0, "boot": 1, "coat": 2})
    lacking = Subset(timm_folder({"boot": 0, "coat": 1}), [0, 1])
    with pytest.raises(DataError, match=r"label 0 means 'boot' in party west, but 'bag'.*class_map="):
        from_torch({"north": complete, "west": lacking}, complete)


@pytest.mark.parametrize("class_map", [{"coat": 2, "bag": 0, "boot": 1}, {"coat": 2}, {"sack": 0, "bag": 0}])
def test_timms_class_maps_are_accepted_and_leave_the_number_of_classes_to_the_labels(class_map):
    test = timm_folder({"bag": 0, "boot": 1, "coat": 2, "unused": 3})
    assert from_torch(timm_folder(class_map), test).classes == 3
