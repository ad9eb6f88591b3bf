"""``data: huggingface`` on local Parquet files and saved folders. No test reaches the hub."""

import datasets
import numpy as np
import pytest
from PIL import Image

import hpc_fl
from hpc_fl.data import huggingface
from hpc_fl.errors import DataError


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
