"""The ``data`` and ``partition`` sections: the data set, and its division among the parties."""

from __future__ import annotations

from collections import Counter
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from hpc_fl.config.section import Custom, Named, Section, one_of
from hpc_fl.config.yaml_loader import Text
from hpc_fl.core.limits import Count, Extent, Fraction, Margin, NotNegative, Population, Positive
from hpc_fl.core.text_input import check_encoding


class Augment(Section):
    """Data augmentation for parties with few samples."""

    size: Population
    """Each non-empty party with fewer samples is augmented up to this number."""
    flip: bool = False
    """Mirror half of the images left to right."""
    crop: Margin = 0
    """Random crop: shift images by up to this many pixels in each direction, with zero padding."""
    noise: NotNegative = 0.0
    """Add Gaussian noise, in standard deviations of each feature over the party's own samples."""
    mix: bool = False
    """Mixup: interpolate between two samples of one class or, for regression, between any two samples and
    their targets.
    """

    @model_validator(mode="after")
    def _check_has_augmentation(self) -> Augment:
        if not (self.flip or self.crop or self.noise or self.mix):
            raise ValueError("no augmentation is selected: give flip, crop, noise or mix")
        return self


class DataSection(Named):
    """The keys that every data set has."""

    local: bool = False
    """Each rank loads its own parties' data, which never leave it (cross-silo). No partition is applied."""
    online: Count | None = None
    """Reload the data at this interval of rounds, for online learning."""
    augment: Augment | None = None
    """Give a party with few samples modified copies of them."""

    def options(self) -> dict[str, Any]:
        """Return the data loader's arguments: every key but the name and the keys common to all data sets."""
        return {key: value for key, value in super().options().items() if key not in DataSection.model_fields}


class Digits(DataSection):
    """scikit-learn's embedded 8x8 digits: 1,797 images, 10 classes. Needs ``pip install scikit-learn``."""

    name: Literal["digits"] = "digits"
    holdout: Count = 360
    """Samples kept for testing; stratified, the same for every seed."""


class BreastCancer(DataSection):
    """scikit-learn's embedded Wisconsin breast cancer data: 569 rows, 30 features, 2 classes.

    Needs ``pip install scikit-learn``.
    """

    name: Literal["breast_cancer"] = "breast_cancer"
    holdout: Count = 114
    """Samples kept for testing; stratified, the same for every seed."""


class _Published(DataSection):
    root: Path
    """The folder with the published files. Nothing is downloaded."""
    verify: bool = True
    """Check the published MD5 sums. Set to false for other data in the same format."""


class Synthetic(DataSection):
    """Learnable synthetic data of any size, generated from the run's seed.

    The rows do not depend on the number of ranks.
    """

    name: Literal["synthetic"] = "synthetic"
    samples: Count = 10_000
    """Training samples."""
    shape: tuple[Count, ...] = (784,)
    """Shape of one sample. For tokens it is ``[length]``."""
    classes: Annotated[int, Field(ge=2)] | None = None
    """Number of classes, or the vocabulary size. It is 10 if not given, and must be null for regression."""
    test_samples: Count = 1_000
    """Held-out samples."""
    task: Literal["classification", "tokens", "regression"] = "classification"
    """The kind of target: a class, the next token, or a number."""
    noise: NotNegative | None = None
    """Noise level.

    Null means 1 for classification, 0 for tokens, 0.1 for regression. For tokens it is a probability, at most
    1.
    """

    @model_validator(mode="before")
    @classmethod
    def _default_classes(cls, given: Any) -> Any:
        """Make 10 the default number of classes, except for a regression, which has none."""
        is_regression = isinstance(given, dict) and given.get("task") == "regression"
        if isinstance(given, dict) and not is_regression:
            return {"classes": 10, **given}
        return given


class Npz(DataSection):
    """Arrays of one NumPy ``.npz`` file."""

    made_by = "tables:npz"
    name: Literal["npz"] = "npz"
    path: Path
    """A file with the arrays ``x``, ``y``, ``x_test``, ``y_test`` and, optionally, ``groups``."""
    classes: Annotated[Population, Field(ge=2)] | None = None
    """Number of classes. Null infers it from the labels."""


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
    """Your own tables (CSV, Excel, Parquet) or ``.npz`` files."""

    made_by = "tables:files"
    name: Literal["files"] = "files"
    train: Text | None = None
    """The training files, as a path or glob pattern such as ``/data/site/*.csv``.

    Each file is one party, unless ``data.party`` divides it. Required, except under ``data.local`` on a rank
    that leads without data.
    """
    test: Text | None = None
    """Files with a shared test set, identical on all ranks."""
    target: Text | Annotated[tuple[Text, ...], Field(min_length=1)] = "y"
    """The column, or the ``.npz`` array, to predict.

    Several columns must each be numeric or binary (yes or no).
    """
    features: tuple[Text, ...] = ()
    """The feature columns, in order.

    An empty list takes all columns but the target and those that carry no measurement. ``['*']`` takes all
    but the target.
    """
    task: Literal["classification", "regression"] = "classification"
    """Classification or regression. Numeric class labels are integers from 0."""
    holdout: Fraction | None = None
    """Fraction of each party's samples that it holds out for testing.

    Null means 0.2, or 0 with ``data.test``.
    """
    site: Text | None = None
    """The party's name. Null means the file name. With several files it is a prefix of their names."""
    party: _Name | None = None
    """The column whose values are the parties, as if each value had a file of its own. It is no feature."""
    decimal: Literal[".", ","] | None = None
    """The decimal separator in text files. Null infers it from the cells."""
    prepare: Literal["auto", "none"] | None = None
    """Federated preprocessing.

    With ``auto``, the sites jointly encode text, dates and missing values, and scale the features. With
    ``none``, all cells must be numbers. Null means ``auto`` if a table has non-numeric cells, and only scales
    a table of numbers, for a built-in model.
    """
    least: Count = 5
    """For ``prepare``: a site reveals a category to the other sites only if at least this many of its people
    have it.
    """
    id: Text | None = None
    """The id column for aligning rows across sites, with ``partition: vertical`` and ``data.local``.

    Each site holds different columns of the common rows.
    """
    classes: Annotated[Population, Field(ge=2)] | None = None
    """The number of classes of a table of numbers, whose labels are then indices.

    Null lets the labels decide.
    """
    ranges: dict[Text, tuple[float | date, float | date]] = Field(default={})
    """Public lowest and highest value of each column of numbers or dates.

    Values are clipped and scaled to [-1, 1], and nothing is fitted.
    """
    categories: dict[Text, tuple[_Category, ...]] = Field(default={})
    """Public categories of each categorical column, and the classes of the target."""
    subject: Text | None = None
    """The column that identifies a person.

    A person's rows stay on one side of the train/test split, and counts are of people. With null, every row
    is a person.
    """
    exclude: _Names = ()
    """Columns that are not features."""
    missing: _Values | dict[_Name, _Values] = ()
    """Codes of a missing value: a list for all columns, such as ``[-9, 999]``, or a mapping by column, such
    as ``{chol: [0]}``, in which ``'*'`` means all columns.
    """
    categorical: _Names = ()
    """Columns whose numbers are category codes, and are one-hot encoded."""
    positive: _Values = ()
    """The value or values of the target that are the positive outcome.

    All other values are the negative one.
    """
    columns: _Names = ()
    """The column names of files without a header line, in order. The files may then have any suffix."""
    encoding: _Encoding | None = None
    """The encoding of the text files that are not UTF-8, such as ``cp1252`` or ``utf-16``.

    With null, such a file is an error.
    """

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
    """Documents for a language model."""

    name: Literal["text"] = "text"
    train: Text | None = None
    """Training documents, as a path or glob pattern such as ``corpus/*.txt``.

    Each file is one document. Null means the topics of Python's documentation.
    """
    test: Text | None = None
    """Test documents, instead of ``data.holdout``."""
    tokenizer: Text = "bytes"
    """``bytes``, or the name or the folder of a Hugging Face tokenizer (extra ``text``)."""
    holdout: Fraction | None = None
    """Fraction of the text that is held out, in whole documents and at least one, or the end of a single
    file. Null means 0.1.
    """
    length: Extent = 128
    """Sequence length in tokens."""
    stride: Count | None = None
    """Tokens between the starts of consecutive samples.

    Null means ``data.length``, so samples do not overlap. Test samples never overlap.
    """
    field: Literal[False] | Text | None = None
    """The key of the text in the records of JSON or JSON Lines files.

    Null takes ``text``, or the only key with text, or all parts of chat, prompt/completion and Alpaca
    records. False learns such files as they are, with their keys and escapes.
    """
    encoding: _Encoding | None = None
    """The encoding of the text files that are not UTF-8, such as ``cp1252`` or ``utf-16``.

    With null, such a file is an error.
    """
    site: Text | None = None
    """The party's name with ``data.local``. Null means ``text``."""

    @model_validator(mode="after")
    def _check_split_and_stride(self) -> TextData:
        if self.test is not None and (self.train is None or self.holdout is not None):
            raise ValueError("test: got files, which need train files and exclude holdout")
        if self.stride is not None and self.stride > self.length:
            raise ValueError(f"stride: got {self.stride}, expected at most {self.length} (length)")
        return self


class Leaf(DataSection):
    """FEMNIST, Shakespeare or numeric vectors as LEAF writes them. Each user is a party."""

    name: Literal["leaf"] = "leaf"
    root: Path
    """Folder that holds ``train/`` and ``test/``."""
    sequences: bool = False
    """For text: predict every position of a window, and drop the windows that overlap."""


class HuggingFace(DataSection):
    """Columns of a Hugging Face data set. Needs the extra ``huggingface``."""

    name: Literal["huggingface"] = "huggingface"
    path: Path
    """A name or folder for ``load_dataset``, a folder of ``save_to_disk``, or a Parquet file."""
    input: _Name = "image"
    """The column of inputs, which must have one shape."""
    label: _Name = "label"
    """The column of classes, as integers or text, or of floats for regression."""
    party: _Name | None = None
    """The column that names each sample's party. With null, ``partition`` divides the samples."""
    subset: _Name | None = None
    """The data set's configuration, if it has several."""
    holdout: Annotated[float, Field(gt=0, lt=1)] | None = None
    """Fraction of each party's training samples to test on.

    Null means the split ``test`` or ``validation``, or else 0.1.
    """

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
    """Return whether a run's data or its partition file name its parties, whatever ``parties`` says."""
    run: Any = config
    is_natural = names_parties(run.data) and run.partition.name == "natural"
    return is_natural or isinstance(run.partition, PartitionFile)


def has_party_column(data: DataSection) -> bool:
    """Return whether a column divides the user's table into parties."""
    return isinstance(data, Files) and data.party is not None


class CustomData(Custom, DataSection):
    """Any data, from a function that every rank calls."""


if TYPE_CHECKING:
    Data = DataSection
else:
    Data = one_of(
        "digits",
        Digits,
        BreastCancer,
        _Published.plain(
            "mnist",
            "MNIST. ``root`` holds ``train-images-idx3-ubyte`` and the three other IDX files, each as it is "
            "or ``.gz``.",
        ),
        _Published.plain("fashion_mnist", "Fashion-MNIST, whose files are named like MNIST's."),
        _Published.plain(
            "cifar10",
            "The binary version of CIFAR-10. ``root`` holds ``cifar-10-batches-bin/`` or "
            "``cifar-10-binary.tar.gz``.",
        ),
        _Published.plain(
            "cifar100",
            "The binary version of CIFAR-100, with the 100 fine classes. ``root`` holds "
            "``cifar-100-binary/`` or ``cifar-100-binary.tar.gz``. Only the archive is verified, not "
            "unpacked files.",
        ),
        Leaf,
        HuggingFace,
        Synthetic,
        Npz,
        Files,
        TextData,
        CustomData,
    )


class SampleSection(Named):
    """Each party draws its samples at random, with replacement."""

    name: Literal["sample"] = "sample"
    size: Population
    """Number of samples per party."""


class Dirichlet(Named):
    """Label skew (non-IID): each class is divided among the parties by a Dirichlet draw."""

    name: Literal["dirichlet"] = "dirichlet"
    alpha: Positive = 0.5
    """Concentration. A small value gives most of a class to few parties, and a large value approaches IID."""
    min_samples: Count = 1
    """A party with fewer samples receives some from the largest party."""
    balanced: bool = False
    """A party that has reached the mean size gets none of the later classes, as in NIID-Bench."""


class ShardsSection(Named):
    """Pathological non-IID split: each party has only a few labels."""

    name: Literal["shards"] = "shards"
    labels_per_party: Count = 2
    """Number of single-label shards per party, and so its largest number of labels."""


class Quantity(Named):
    """Quantity skew: parties differ in size. Give either ``alpha`` or ``exponent``."""

    name: Literal["quantity"] = "quantity"
    alpha: Positive | None = None
    """Sizes follow a Dirichlet draw with this concentration."""
    exponent: NotNegative | None = None
    """Sizes fall as (party + 1)^-exponent; party 0 is the largest."""
    min_samples: Count = 1
    """Minimum number of samples per party."""

    @model_validator(mode="after")
    def _check_alpha_or_exponent(self) -> Quantity:
        if (self.alpha is None) == (self.exponent is None):
            raise ValueError("give either alpha or exponent")
        return self


class PartitionFile(Named):
    """A file gives each party's samples, and so decides the number of parties and their names."""

    name: Literal["file"] = "file"
    path: Path
    """A JSON object from names to lists of indices into the training samples, or a list of such lists."""


_Shuffle: Final = Named.plain("shuffle", "Equal parts of the shuffled samples (IID).")

if TYPE_CHECKING:
    Partition = Named
else:
    Partition = one_of(
        "dirichlet",
        SampleSection,
        Dirichlet,
        ShardsSection,
        Quantity,
        PartitionFile,
        _Shuffle,
        Named.plain("natural", "One party for each group in the data, such as a writer or a patient."),
        Named.plain("features", "Every party has all samples, but only some of the features."),
        Named.plain(
            "vertical",
            "Vertical federated learning (split learning): as ``features``, but each party also owns the "
            "layers over its features, and only activations and their gradients are sent.",
        ),
    )

_PRIVATE_DEFAULT: Final = _Shuffle()
DIVISION: Final = ("partition", "parties")
"""The keys that divide the data among the parties."""


def unset_division(config: Section) -> tuple[str, ...]:
    """Return the keys of :data:`DIVISION` that the user has not set, and that the data may decide."""
    run: Any = config
    # The partition that with_private_partition has filled in is not the user's choice.
    set_by_user = config.model_fields_set - ({"partition"} if run.partition is _PRIVATE_DEFAULT else set())
    return tuple(key for key in DIVISION if key not in set_by_user)


def with_private_partition[Run: Section](config: Run, *, own_data: bool = False) -> Run:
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
