"""``data: huggingface`` on local Parquet files and saved folders. No test reaches the hub."""

from unittest import mock

import datasets
import numpy as np
import pytest
from PIL import Image

import hpc_fl
from hpc_fl.data import huggingface
from hpc_fl.data.builtin.leaf import ALPHABET
from hpc_fl.engine.assemble.data.party_data import read_divided
from hpc_fl.errors import ConfigError, DataError
from tests.unit.data.leaf_files import random_texts, resumed_from_format_8


@pytest.fixture(autouse=True)
def offline(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "arrow")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)


def table(rows, **columns):
    """Return samples whose red pixels are their row's number."""
    usual = {
        "image": [Image.new("RGB", (5, 4), (row, 0, 0)) for row in rows],
        "label": [("cat", "dog")[row % 2] for row in rows],
        "writer": ["abc"[row % 3] for row in rows],
    }
    return datasets.Dataset.from_dict(usual | columns)


def checked_rows(data, source):
    x, y = source.rows(np.arange(len(source)))
    rows = (255 * x[:, 0, 3, 4]).round().astype(int)
    assert y.tolist() == (rows % 2).tolist()
    assert [data.group_names[group] for group in source.groups] == ["abc"[row % 3] for row in rows]
    return rows.tolist()


@pytest.mark.parametrize("saved", [False, True])
def test_splits_share_their_classes_and_parties_and_follow_the_files(tmp_path, saved):
    for train in ([0, 1, 2], [6, 7, 8]):
        splits = datasets.DatasetDict(train=table(train), test=table([5]))
        if saved:
            splits.save_to_disk(tmp_path / "set")
        else:
            for name, split in splits.items():
                split.to_parquet(tmp_path / f"set/{name}.parquet")
        data = huggingface(tmp_path / "set", party="writer")
        assert (checked_rows(data, data.train), checked_rows(data, data.test)) == (train, [5])
        assert (data.classes, data.train.shape) == (2, (3, 4, 5))


def test_each_party_holds_out_a_tenth_without_a_test_split(tmp_path):
    table(range(60)).to_parquet(tmp_path / "all.parquet")
    data = huggingface(tmp_path / "all.parquet", party="writer")
    assert sorted(checked_rows(data, data.train) + checked_rows(data, data.test)) == [*range(60)]
    assert np.bincount(data.test.groups).tolist() == [2, 2, 2]


@pytest.mark.parametrize("party", ["writer", None])
def test_a_batched_run_learns_from_a_configuration(tmp_path, party):
    table(range(60), x=[[1.0], [-1.0]] * 30).save_to_disk(tmp_path / "set")
    data = {"name": "huggingface", "path": tmp_path / "set", "input": "x", "party": party}
    quiet = {"progress": False, "tensorboard": False, "report": False}
    tree = {"data": data, "model": "logistic", "rounds": 6, "telemetry": quiet}
    result = hpc_fl.train(hpc_fl.make_config(tree, ["training.executor=vmap"]), run_dir=tmp_path / "run")
    assert result.accuracy == 1
    assert hpc_fl.load_config(tmp_path / "run/config.yaml").parties == (3 if party else 10)


@pytest.mark.parametrize(
    ("columns", "options", "problem"),
    [
        ({}, {"party": "user"}, "data.party: got 'user'.*writer"),
        ({}, {"input": "writer"}, "holds text"),
        ({"label": [1, None]}, {}, "'label' needs one number or text"),
        ({"writer": ["a", None]}, {"party": "writer"}, "'writer' needs one number or text"),
        ({"label": [0, -1]}, {}, "has the value -1"),
        ({"image": [[1.0], [1.0, 2.0]]}, {}, "one shape"),
    ],
)
def test_an_unusable_column_is_named(tmp_path, columns, options, problem):
    table(range(2), **columns).save_to_disk(tmp_path / "set")
    with pytest.raises(DataError, match=problem):
        huggingface(tmp_path / "set", **options)


@pytest.mark.parametrize(("coloured", "channels"), [((), 1), (range(1, 300), 3), ((299,), 3)])
def test_grey_images_among_colour_ones_become_colour(tmp_path, coloured, channels):
    images = [Image.new("L", (2, 2), 51).convert("RGB" if row in coloured else "L") for row in range(300)]
    table(range(300), image=images).save_to_disk(tmp_path / "set")
    x, _ = huggingface(tmp_path / "set").train.rows(np.arange(270))
    np.testing.assert_allclose(x, np.full((270, channels, 2, 2), 0.2), rtol=1e-6)


def test_a_cached_data_set_opens_without_reading_a_column(tmp_path):
    table(sorted(range(60), key=lambda row: -row % 3)).to_parquet(tmp_path / "all.parquet")
    with mock.patch("hpc_fl.data.builtin.huggingface._COLUMN_CHUNK", 7):
        huggingface(tmp_path / "all.parquet", party="writer")
    with mock.patch.object(datasets.Dataset, "__getitem__", side_effect=AssertionError):
        data = huggingface(tmp_path / "all.parquet", party="writer")
    assert len(checked_rows(data, data.train)) == 54


ROLES = random_texts(long=1220, short=60)
TEXT = {"input": "x", "label": "y", "party": "role"}


def text_table(stride=1):
    """Return windows of 20 characters, with the roles' rows interleaved."""
    starts = sorted(
        (start, role) for role, text in ROLES.items() for start in range(0, len(text) - 20, stride)
    )
    rows = [{"role": role, "x": ROLES[role][at : at + 20], "y": ROLES[role][at + 20]} for at, role in starts]
    return datasets.Dataset.from_list(rows)


def starts_in(source, role):
    x, _ = source.rows(np.flatnonzero(source.groups == sorted(ROLES).index(role)))
    return [ROLES[role].index("".join(ALPHABET[token] for token in row)) for row in x]


@pytest.mark.parametrize(("stride", "last_trained"), [(1, 1060), (3, 1059)])
@pytest.mark.parametrize("tokens", [False, True])
def test_the_end_of_each_partys_text_is_held_out_after_a_gap(tmp_path, stride, last_trained, tokens):
    rows = [
        row | {"x": [*map(ALPHABET.index, row["x"])], "y": ALPHABET.index(row["y"])}
        for row in text_table(stride)
    ]
    (datasets.Dataset.from_list(rows) if tokens else text_table(stride)).save_to_disk(tmp_path / "set")
    data = huggingface(tmp_path / "set", **TEXT)
    assert starts_in(data.train, "long") == [*range(0, last_trained + 1, stride)]
    assert starts_in(data.test, "long") == [*range(1080, 1200, stride)]
    assert 0 < max(starts_in(data.train, "short")) <= min(starts_in(data.test, "short")) - 18


@pytest.mark.parametrize(("stride", "warns"), [(1, True), (21, False)])
def test_shuffled_windows_get_a_warning_if_they_overlap(tmp_path, stride, warns):
    text_table(stride).shuffle(seed=0).save_to_disk(tmp_path / "set")
    assert huggingface(tmp_path / "set", **TEXT).notes[0].startswith("warning") == warns


@pytest.mark.parametrize("given", [False, True])
def test_a_stored_run_keeps_its_random_test_windows(tmp_path, given):
    text_table().save_to_disk(tmp_path / "set")
    data = huggingface(tmp_path / "set", **TEXT)
    quiet = {"progress": False, "tensorboard": False, "report": False}
    tree = {
        "data": {"name": "huggingface", "path": tmp_path / "set", **TEXT},
        "rounds": 1,
        "telemetry": quiet,
    }
    config = hpc_fl.make_config(tree, ["model={name: lstm, width: 2}", "training={steps: 1, executor: loop}"])
    resumed, whole = resumed_from_format_8(config, data, tmp_path / "run", given=given)
    assert min(starts_in(data.as_in_format_8().test, "long")) < 100
    assert resumed.loss == whole.loss


def test_a_partition_file_needs_the_whole_split_train(tmp_path):
    datasets.DatasetDict(train=table(range(30)), test=table([31])).save_to_disk(tmp_path / "set")
    (tmp_path / "split.json").write_text("[[0, 1], [29], [2]]")
    data = {"name": "huggingface", "path": tmp_path / "set"}
    config = hpc_fl.make_config(
        {"data": data, "partition": {"name": "file", "path": tmp_path / "split.json"}}
    )
    assert read_divided(config)[0].parties == 3
    with pytest.raises(ConfigError, match="taken out of the split train"):
        read_divided(hpc_fl.make_config(config.tree(), ["data.holdout=0.1"]))
