"""The small data sets bundled with scikit-learn, read from its files to avoid its slow import."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from hpc_fl.data.partition import stratified_split
from hpc_fl.data.provenance import PUBLIC
from hpc_fl.data.source import Array, ArraySource, Dataset, Int64Array
from hpc_fl.errors import DataError


def digits(*, holdout: int = 360) -> Dataset:
    """Load 1,797 handwritten digits (UCI, Alpaydin and Kaynak 1998).

    Args:
        holdout: The number of test samples. The split is stratified and the same in every run.

    Returns:
        A data set with float32 images (n, 1, 8, 8) in [0, 1] and 10 classes.

    Raises:
        DataError: If scikit-learn is not installed, or ``holdout`` leaves a part empty.
    """
    rows = _table("digits.csv.gz", "load_digits")
    # The pixels range from 0 to 16.
    x = (rows[:, :-1] / 16.0).astype(np.float32).reshape(-1, 1, 8, 8)
    y = rows[:, -1].astype(np.int64)
    return _dataset("digits", x, y, *stratified_split(y, holdout))


def breast_cancer(*, holdout: int = 114) -> Dataset:
    """Load the 569 tumours of the Wisconsin breast cancer data (Street et al. 1993).

    Args:
        holdout: The number of test samples. The split is stratified and the same in every run.

    Returns:
        A data set with float32 features (n, 30), standardised with the training part's statistics. Label 0 is
        malignant and 1 is benign.

    Raises:
        DataError: If scikit-learn is not installed, or ``holdout`` leaves a part empty.
    """
    x, y = raw_breast_cancer()
    train, test = stratified_split(y, holdout)
    std = x[train].std(axis=0)
    std[std == 0] = 1.0
    x = ((x - x[train].mean(axis=0)) / std).astype(np.float32)
    return _dataset("breast_cancer", x, y, train, test)


def raw_breast_cancer() -> tuple[Array, Int64Array]:
    """Return the features (569, 30) of :func:`breast_cancer` as they were measured, and the labels."""
    rows = _table("breast_cancer.csv", "load_breast_cancer", header_lines=1)
    return rows[:, :-1], rows[:, -1].astype(np.int64)


def _dataset(name: str, x: Array, y: Int64Array, train: Int64Array, test: Int64Array) -> Dataset:
    train_source = ArraySource(x[train], y[train])
    test_source = ArraySource(x[test], y[test])
    return Dataset(name, train_source, test_source, classes=int(y.max()) + 1, provenance=PUBLIC)


def _table(filename: str, loader: str, *, header_lines: int = 0) -> npt.NDArray[np.float64]:
    """Read a CSV file bundled with scikit-learn as (samples, features + 1), with the target last.

    If this version of scikit-learn stores the file elsewhere, call its public function ``loader`` instead.
    """
    spec = find_spec("sklearn")
    if spec is None or not spec.submodule_search_locations:
        raise DataError(
            f"{filename} comes with scikit-learn, which is missing: run `pip install scikit-learn`"
        )
    path = Path(spec.submodule_search_locations[0]) / "datasets" / "data" / filename
    if path.is_file():
        return np.loadtxt(path, delimiter=",", skiprows=header_lines, ndmin=2)
    import sklearn.datasets

    x, y = getattr(sklearn.datasets, loader)(return_X_y=True)
    result: npt.NDArray[Any] = np.column_stack([x, y]).astype(np.float64)
    return result
