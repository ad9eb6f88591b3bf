"""The ``data`` and ``partition`` sections: the data set, and its division among the parties."""

from __future__ import annotations

from collections import Counter
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, TypeVar

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from hpc_fl.config.section import Custom, Named, Section, one_of
from hpc_fl.config.yaml_loader import Text
from hpc_fl.core.limits import Count, Extent, Fraction, Margin, NotNegative, Population, Positive
from hpc_fl.core.text_input import check_encoding


class Augment(Section):
    """Data augmentation that fills parties with fewer than ``size`` samples up to that number."""

    size: Population
    flip: bool = False
    crop: Margin = 0
    noise: NotNegative = 0.0
    mix: bool = False

    @model_validator(mode="after")
    def _check_has_augmentation(self) -> Augment:
        if not (self.flip or self.crop or self.noise or self.mix):
            raise ValueError("no augmentation is selected: give flip, crop, noise or mix")
        return self


class DataSection(Named):
    """The keys that every data set has.

    Attributes:
        local: Each rank loads its own parties, whose rows never leave it. No partition is applied.
        online: Reload the data at this interval of rounds.
        augment: Data augmentation for parties with few samples.
    """

    local: bool = False
    online: Count | None = None
    augment: Augment | None = None

    def options(self) -> dict[str, Any]:
        """Return the data loader's arguments: every key but the name and the keys common to all data sets."""
        return {key: value for key, value in super().options().items() if key not in DataSection.model_fields}


class Digits(DataSection):
    """scikit-learn's embedded 8x8 digits: 1,797 images, 10 classes."""

    name: Literal["digits"] = "digits"
    holdout: Count = 360


class BreastCancer(DataSection):
    """scikit-learn's embedded Wisconsin breast cancer data: 569 rows, 30 features, 2 classes."""

    name: Literal["breast_cancer"] = "breast_cancer"
    holdout: Count = 114


class _Published(DataSection):
    root: Path
    verify: bool = True


class Synthetic(DataSection):
    """Learnable synthetic data of any shape, for benchmarks. The rows do not depend on the rank count."""

    name: Literal["synthetic"] = "synthetic"
    samples: Count = 10_000
    shape: tuple[Count, ...] = (784,)
    classes: Annotated[int, Field(ge=2)] | None = None
    test_samples: Count = 1_000
    task: Literal["classification", "tokens", "regression"] = "classification"
    noise: NotNegative | None = None

    @model_validator(mode="before")
    @classmethod
    def _default_classes(cls, given: Any) -> Any:
        """Make 10 the default number of classes, except for a regression, which has none."""
        is_regression = isinstance(given, dict) and given.get("task") == "regression"
        if isinstance(given, dict) and not is_regression:
            return {"classes": 10, **given}
        return given


class Npz(DataSection):
    """Arrays x, y, x_test, y_test (and groups) of a NumPy .npz file."""

    made_by = "tables:npz"
    name: Literal["npz"] = "npz"
    path: Path
    classes: Annotated[Population, Field(ge=2)] | None = None


def _category(value: Any) -> Any:
    """Return a category as a table spells it: YAML reads yes, no, numbers and dates as other types."""
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return str(value)
    return f"{value:.15g}" if isinstance(value, float) else value


def _listed(value: Any) -> Any:
    """Wrap a single value in a list, and return anything else unchanged."""
    return [value] if isinstance(value, str | int | float | date) else value


_Category = Annotated[str, BeforeValidator(_category)]
_Values = Annotated[tuple[_Category, ...], BeforeValidator(_listed)]
_Name = Annotated[Text, BeforeValidator(lambda value: str(value) if type(value) is int else value)]
_Names = Annotated[tuple[_Name, ...], BeforeValidator(_listed)]
_Encoding = Annotated[_Name, AfterValidator(check_encoding)]


class Files(DataSection):
    """The user's own tables (CSV, Excel, Parquet) or .npz files, with one party per file.

    Attributes:
        train: The training files. Under ``local``, a rank without any coordinates and hosts no party.
        prepare: With ``auto``, the sites jointly encode text, dates and missing values, and scale the
            features. None does so if a table has non-numeric cells, and only scales a table of numbers,
            for a built-in model.
        least: A site reveals a category only if at least this many of its people have it.
        id: The column by which sites with different columns align their rows.
        classes: The number of classes of a numeric table.
        ranges: Public bounds of numeric and date columns, used instead of fitted preprocessing.
        categories: Public categories of categorical columns, used likewise.
        subject: The column that identifies a person, who may have several rows.
        exclude: Columns that are not features.
        missing: The codes of a missing value, for all columns or by column. The key ``*`` means all columns.
        categorical: Columns whose numbers are category codes.
        positive: The values of the target that are the positive outcome. All others are the negative one.
        columns: The column names of files without a header line.
        encoding: The encoding of the text files that are not UTF-8.
    """

    made_by = "tables:files"
    name: Literal["files"] = "files"
    train: Text | None = None
    test: Text | None = None
    target: Text | Annotated[tuple[Text, ...], Field(min_length=1)] = "y"
    features: tuple[Text, ...] = ()
    task: Literal["classification", "regression"] = "classification"
    holdout: Fraction | None = None
    site: Text | None = None
    decimal: Literal[".", ","] | None = None
    prepare: Literal["auto", "none"] | None = None
    least: Count = 5
    id: Text | None = None
    classes: Annotated[Population, Field(ge=2)] | None = None
    ranges: dict[Text, tuple[float | date, float | date]] = Field(default={})
    categories: dict[Text, tuple[_Category, ...]] = Field(default={})
    subject: Text | None = None
    exclude: _Names = ()
    missing: _Values | dict[_Name, _Values] = ()
    categorical: _Names = ()
    positive: _Values = ()
    columns: _Names = ()
    encoding: _Encoding | None = None

    @model_validator(mode="after")
    def _check_files(self) -> Files:
        if self.train is None and not self.local:
            raise ValueError("train: name the files. Only with data.local may a rank have none")
        if (self.ranges or self.categories) and self.prepare == "none":
            raise ValueError("prepare: got none with ranges or categories, which preprocess; remove it")
        if self.positive and self.task == "regression":
            raise ValueError("positive: a regression has no positive outcome; remove it, or change data.task")
        if len(set(self.columns)) < len(self.columns):
            twice = next(name for name, count in Counter(self.columns).items() if count > 1)
            raise ValueError(f"columns: got {twice!r} twice; give every column a name of its own")
        return self


class TextData(DataSection):
    """Documents for a language model; without ``train`` the topics of Python's documentation.

    Attributes:
        field: The key of the text in the records of JSON or JSON Lines files. None takes ``text``, or the
            only key with text. False learns such files as they are, with their keys and escapes.
        encoding: The encoding of the files that are not UTF-8.
    """

    name: Literal["text"] = "text"
    train: Text | None = None
    test: Text | None = None
    tokenizer: Text = "bytes"
    holdout: Fraction | None = None
    length: Extent = 128
    stride: Count | None = None
    field: Literal[False] | Text | None = None
    encoding: _Encoding | None = None
    site: Text | None = None

    @model_validator(mode="after")
    def _check_split_and_stride(self) -> TextData:
        if self.test is not None and (self.train is None or self.holdout is not None):
            raise ValueError("test: got files, which need train files and exclude holdout")
        if self.stride is not None and self.stride > self.length:
            raise ValueError(f"stride: got {self.stride}, expected at most {self.length} (length)")
        return self


class Leaf(DataSection):
    """The samples in LEAF's folders ``train`` and ``test`` in ``root``. Each user is a party."""

    name: Literal["leaf"] = "leaf"
    root: Path
    sequences: bool = False


class HuggingFace(DataSection):
    """Columns of a Hugging Face data set; see :func:`hpc_fl.data.huggingface`."""

    name: Literal["huggingface"] = "huggingface"
    path: Path
    input: _Name = "image"
    label: _Name = "label"
    party: _Name | None = None
    subset: _Name | None = None
    holdout: Annotated[float, Field(gt=0, lt=1)] | None = None

    @model_validator(mode="after")
    def _check_read_once(self) -> HuggingFace:
        if self.local or self.online:
            raise ValueError(
                f"{'local' if self.local else 'online'}: each reading of huggingface would number its own "
                "classes and hold out other rows. Name a function that returns hpc_fl.from_torch(...) instead"
            )
        return self


def names_parties(section: Any) -> bool:
    """Return whether a ``data`` section, validated or not, reads one data set that names its parties."""
    keys = dict(section) if isinstance(section, dict | DataSection) else {}
    return (keys.get("name") == "leaf" or keys.get("party") is not None) and not keys.get("local")


def counts_parties(config: Section) -> bool:
    """Return whether a run's parties are those that its data name, whatever ``parties`` says."""
    run: Any = config
    return names_parties(run.data) and run.partition.name == "natural"


class CustomData(Custom, DataSection):
    """Data from the user's own code."""


if TYPE_CHECKING:
    Data = DataSection
else:
    Data = one_of(
        "digits",
        Digits,
        BreastCancer,
        _Published.plain("mnist", "MNIST from the user's own IDX files in ``root``."),
        _Published.plain("fashion_mnist", "Fashion-MNIST from the user's own IDX files in ``root``."),
        _Published.plain("cifar10", "CIFAR-10 from the user's own binary files in ``root``."),
        _Published.plain("cifar100", "CIFAR-100 from the user's own binary files in ``root``."),
        Leaf,
        HuggingFace,
        Synthetic,
        Npz,
        Files,
        TextData,
        CustomData,
    )


class SampleSection(Named):
    """Each party draws ``size`` samples at random, with replacement."""

    name: Literal["sample"] = "sample"
    size: Population


class Dirichlet(Named):
    """Label skew (non-IID): each class is shared out by a Dirichlet draw; small alpha, strong skew."""

    name: Literal["dirichlet"] = "dirichlet"
    alpha: Positive = 0.5
    min_samples: Count = 1
    balanced: bool = False


class ShardsSection(Named):
    """Each party gets samples of about ``labels_per_party`` labels."""

    name: Literal["shards"] = "shards"
    labels_per_party: Count = 2


class Quantity(Named):
    """Quantity skew: party sizes follow a Dirichlet(alpha) draw, or a power law with ``exponent``."""

    name: Literal["quantity"] = "quantity"
    alpha: Positive | None = None
    exponent: NotNegative | None = None
    min_samples: Count = 1

    @model_validator(mode="after")
    def _check_alpha_or_exponent(self) -> Quantity:
        if (self.alpha is None) == (self.exponent is None):
            raise ValueError("give either alpha or exponent")
        return self


_Shuffle: Final = Named.plain("shuffle", "A global shuffle cut into equal parts: every sample once (iid).")

if TYPE_CHECKING:
    Partition = Named
else:
    Partition = one_of(
        "dirichlet",
        SampleSection,
        Dirichlet,
        ShardsSection,
        Quantity,
        _Shuffle,
        Named.plain("natural", "Parties are the groups of the data set's group column."),
        Named.plain("features", "Every party sees every sample, but only its own columns."),
        Named.plain("vertical", "As features, and each party owns the layers over its columns."),
    )

_Run = TypeVar("_Run", bound=Section)
_PRIVATE_DEFAULT: Final = _Shuffle()
DIVISION: Final = ("partition", "parties")
"""The keys that divide the data among the parties."""


def unset_division(config: Section) -> tuple[str, ...]:
    """Return the keys of :data:`DIVISION` that the user has not set, and that the data may decide."""
    run: Any = config
    # The partition that with_private_partition has filled in is not the user's choice.
    set_by_user = config.model_fields_set - ({"partition"} if run.partition is _PRIVATE_DEFAULT else set())
    return tuple(key for key in DIVISION if key not in set_by_user)


def with_private_partition(config: _Run, *, own_data: bool = False) -> _Run:
    """Make ``shuffle`` the default partition of a user's data under DP-SGD.

    The usual default, ``dirichlet``, deals samples by their labels, which no per-sample epsilon covers.

    Args:
        config: A run's configuration. A partition that it names is kept.
        own_data: A data set from Python replaces the one that ``config`` names.
    """
    run: Any = config
    if "partition" in config.model_fields_set or run.training.dp is None or run.data.local:
        return config
    if _is_public(run.data) and not own_data:
        return config
    return config.model_copy(update={"partition": _PRIVATE_DEFAULT})


def _is_public(data: DataSection) -> bool:
    """Return whether the section names a built-in, published data set."""
    if isinstance(data, _Published):
        return data.verify
    if isinstance(data, TextData):
        return data.train is None
    return isinstance(data, Digits | BreastCancer | Synthetic)
