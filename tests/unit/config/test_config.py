"""Loading and validating configurations: round trips, overrides and error messages."""

import json
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, get_args

import pytest
import yaml
from pydantic import BaseModel

from hpc_fl.collectives.factory import REDUCTIONS
from hpc_fl.compression.specs import SPECS
from hpc_fl.config import Config, dump_config, load_config, make_config
from hpc_fl.config.exchange import ExchangeSection, GossipSection
from hpc_fl.config.load import sections_in
from hpc_fl.config.section import Custom, Named, name_of
from hpc_fl.config.yaml_loader import read_value
from hpc_fl.errors import ConfigError
from hpc_fl.gossip.training import RULES


def test_the_default_is_the_digits_example_and_survives_yaml() -> None:
    config = load_config()
    assert (config.data.name, config.parties, config.partition.name) == ("digits", 10, "dirichlet")
    assert make_config(yaml.safe_load(dump_config(config))) == config


def test_overrides_win_over_the_file(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("rounds: 7\nmodel: {name: mlp, hidden: [3]}\ntraining: {optimizer: {lr: 1e-3}}\n")
    config = load_config(path, ["rounds=9", "training.optimizer.momentum=0.9", "strategy=fedyogi"])
    assert config.rounds == 9
    assert config.model.options() == {"hidden": (3,)}
    assert config.training.optimizer.options() == {"lr": 1e-3, "momentum": 0.9}
    assert config.strategy.name == "fedyogi"


def test_naming_another_component_drops_the_keys_of_the_one_before(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("partition: {name: dirichlet, alpha: 0.1}\n")
    assert load_config(path, ["partition.name=shuffle"]).partition.options() == {}
    assert load_config(path, ["partition.alpha=0.3"]).partition.options()["alpha"] == 0.3


def test_own_code_is_named_with_a_colon() -> None:
    config = load_config(None, ["model=pkg.models:make", "model.args.width=3"])
    assert config.model.name == "pkg.models:make"
    assert config.model.options() == {"args": {"width": 3}}


MISTAKES = [
    (["rnds=3"], ["rnds", "unknown key", "'rounds'"]),
    (["training.optimzer.lr=3"], ["training.optimzer", "'optimizer'"]),
    (["partition.alpa=3"], ["partition.alpa", "'alpha'"]),
    (["training.optimizer.momentumm=3"], ["training.optimizer", "momentumm", "'momentum'"]),
    (["training.optimizer.name=Adaam"], ["training.optimizer", "Adaam", "'Adam'"]),
    (["training.schedule.name=CosineAnealingLR"], ["training.schedule", "'CosineAnnealingLR'"]),
    (["training.schedule.name=StepLR", "training.schedule.gama=1"], ["training.schedule", "gama", "'gamma'"]),
    (["training.schedule={name: warmup_cosine, per: step}"], ["training.schedule.per", "training.steps"]),
    (["training.schedule={name: warmup_cosine, warmup: 30}"], ["training.schedule.warmup", "0 to 29"]),
    (["training.accumulate=2", "training.batch_size=null"], ["training.batch_size", "training.accumulate"]),
    (
        ["training.accumulate=2", "parallel.stages=2", "parallel.trace=true"],
        ["training.accumulate", "parallel.microbatches"],
    ),
    (
        ["model=logistic", "training.autocast=bfloat16", "training.executor=vmap"],
        ["training.executor", "training.autocast"],
    ),
    (["partition.name=dirichlett"], ["partition.name", "dirichlett", "'dirichlet'"]),
    (["strategy=fedadm"], ["strategy.name", "fedadm", "'fedadam'"]),
    (["rounds=abc"], ["rounds", "'abc'", "integer"]),
    (["rounds=0"], ["rounds", "got 0", "greater than or equal to 1"]),
    (["partition.alpha=-1"], ["partition.alpha", "-1", "greater than 0"]),
    (["partition.alpha=.nan"], ["partition.alpha", "nan", "finite"]),
    (["data.name=mnist"], ["data.root", "missing"]),
    (["cohort.name=uniform", "cohort.size=30"], ["cohort.size", "30", "at most 10"]),
    (["cohort.first=30"], ["cohort.first", "30", "at most 10"]),
    (["cohort.within=3", "exchange.topology=ring"], ["cohort.within", "3", "ring", "Remove"]),
    (["cohort.name=fixed", "cohort.rounds=[[0,10]]"], ["cohort.rounds.0", "below 10"]),
    (["model=resnet18", "training.executor=vmap"], ["training.executor", "model.norm"]),
    (["training.loss=mse_"], ["training.loss", "'mse_'"]),
    (["device=gpu"], ["device", "'gpu'"]),
    (["training=3"], ["training", "3"]),
    (["seed=-1"], ["seed", "-1"]),
    (["name=a/b"], ["name", "'a/b'"]),
    (["exchange.codec=topc"], ["exchange.codec.name", "'topc'", "did you mean 'topk'"]),
    (["exchange.codec=topk", "exchange.codec.ration=1"], ["exchange.codec.ration", "did you mean 'ratio'"]),
    (["exchange.codec=topk", "exchange.codec.ratio=2"], ["exchange.codec.ratio", "2"]),
    (["exchange.codec={name: topk, ratio: 0.1, k: 3}"], ["exchange.codec", "either ratio or k"]),
    (["exchange.codec={name: topk, k: 3, segments: true}"], ["segments", "need ratio"]),
    (["exchange.codec={name: onebit, segments: true, block: 8}"], ["either segments or block"]),
    (["exchange.codec=threshold"], ["exchange.codec.eps", "missing"]),
    (["exchange.codec=qsgd", "exchange.codec.width=9"], ["exchange.codec.width", "9"]),
    (["exchange.codec=chain", "exchange.codec.sparsifier=qsgd"], ["exchange.codec.sparsifier.name", "topk"]),
    (["exchange.codec=chain", "exchange.codec.values={name: qsgd, bits: 4}"], ["codec.values.bits", "width"]),
    (["exchange.codec={name: chain, values: {name: onebit, segments: true}}"], ["values.segments"]),
    (["exchange.codec=topk", "exchange.collective=dense"], ["exchange.collective", "exchange.codec: topk"]),
    (["exchange.codec=mine:codec", "exchange.collective=dense"], ["exchange.collective", "mine:codec"]),
    (["exchange.error_feedback=true"], ["exchange.error_feedback", "exchange.codec: identity"]),
    (["exchange.error_feedback.momentum=0.9"], ["exchange.error_feedback", "exchange.codec: identity"]),
    (["exchange.codec=topk", "exchange.error_feedback.decay=0"], ["exchange.error_feedback.decay", "0"]),
    (["exchange.error_feedback=maybe"], ["exchange.error_feedback", "'maybe'"]),
    (
        ["exchange.codec={name: randomk, unbiased: true}", "exchange.error_feedback=true"],
        ["exchange.error_feedback", "exchange.codec.unbiased"],
    ),
    (
        ["exchange.codec=topk", "exchange.error_feedback.masking=true"],
        ["exchange.error_feedback.masking", "exchange.error_feedback.momentum"],
    ),
    (
        ["exchange.codec=onebit", "exchange.error_feedback={momentum: 0.9, masking: true}"],
        ["exchange.error_feedback.masking", "exchange.codec: onebit"],
    ),
    (
        ["exchange.codec=qsgd", "exchange.topology=ring", "exchange.gossip.method=choco"],
        ["exchange.gossip.method", "'choco'", "exchange.codec: qsgd", "direct or squeeze"],
    ),
    (["exchange.codec=topk", "exchange.topology=random_matching"], ["exchange.topology", "recur"]),
    (["exchange.topology=base", "exchange.gossip.weights=metropolis"], ["exchange.gossip.weights", "base"]),
    (["exchange.topology={name: grid, rows: 0}"], ["exchange.topology.rows", "got 0"]),
    (["exchange.codec={name: topk, k: 0}"], ["exchange.codec.k", "got 0"]),
    (["lr"], ["'lr'", "key.sub=value"]),
]


@pytest.mark.parametrize(("overrides", "says"), MISTAKES, ids=lambda value: "-".join(value)[:40])
def test_error_names_the_key_and_the_allowed_values(overrides: list[str], says: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(None, overrides)
    message = str(caught.value)
    assert all(word in message for word in says), message


def test_every_mistake_is_one_line() -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(None, ["rounds=0", "rnds=3"])
    assert len(str(caught.value).splitlines()) == 2


@pytest.mark.parametrize(
    ("text", "says"), [("a: [", "not YAML"), ("- 1", "expected keys"), ("rounds", "expected keys")]
)
def test_invalid_yaml_file_is_rejected(tmp_path: Path, text: str, says: str) -> None:
    path = tmp_path / "run.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=says):
        load_config(path)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"none\.yaml"):
        load_config(tmp_path / "none.yaml")


SAME: list[dict[str, Any]] = [
    {},
    {"rounds": 3, "training": {"optimizer": {"lr": 0.2}}, "strategy": {"lr": 0.5}},
    {"partition": {"name": "shards"}, "training": {"optimizer": {"name": "Adam"}}},
    {"data": "breast_cancer", "model": "logistic"},
    {"model": {"hidden": [3], "name": "mlp"}},
    {"data": {"holdout": 100}, "training": {"epochs": 2}},
]


@pytest.mark.parametrize("tree", SAME, ids=lambda tree: ",".join(tree) or "nothing")
def test_keys_mean_the_same_in_a_file_and_on_the_command_line(tree: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text(yaml.safe_dump(tree))
    config = load_config(path)
    assert config == load_config(None, [f"{key}={value}" for key, value in settings_of(tree)])
    own = tree.keys() & {"data", "model"}
    assert config.training.batch_size == (Config() if own else load_config()).training.batch_size
    if own:
        assert config == make_config(tree), "the documented defaults"


def settings_of(tree: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in tree.items():
        if isinstance(value, dict):
            yield from settings_of(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", json.dumps(value)


def test_tuned_digits_values_apply_only_to_the_digits_example() -> None:
    tuned = load_config().training.optimizer
    assert load_config(None, ["training.optimizer.lr=0.2"]).training.optimizer.options() == {
        **tuned.options(),
        "lr": 0.2,
    }
    assert load_config(None, ["model=cnn"]).training == Config().training


NUMBERS = ["1e-4", "1E-4", "1e+2", "2.5e3", ".5e-3", "-3e2", "1e05"]


@pytest.mark.parametrize("text", NUMBERS)
def test_exponent_without_a_dot_is_parsed_as_a_number(text: str, tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text(
        f"model: {{name: 'mine:net', args: {{a: {text}, deep: [{{b: {text}}}], tag: '{text}'}}}}\n"
        f"training: {{optimizer: {{name: Adam, eps: {text}}}}}\n"
    )
    config = load_config(path, [f"training.schedule={{name: StepLR, step_size: 2, gamma: {text}}}"])
    number = float(text)
    assert config.model.options()["args"] == {"a": number, "deep": [{"b": number}], "tag": text}
    options = config.training.optimizer.options()
    assert options["eps"] == number
    assert type(options["eps"]) is float, "as torch.load knows it"
    assert config.training.schedule is not None
    assert config.training.schedule.options()["gamma"] == number


def test_names_may_look_like_numbers() -> None:
    config = load_config(
        None, ["name=1e-4", "data.name=files", "data.train=x.csv", "data.target=2e3", "parties=1e1"]
    )
    assert (config.name, config.data.options()["target"], config.parties) == ("1e-4", "2e3", 10)


@pytest.mark.parametrize("text", ["70e20ab76", "1e5-try", "2.5e3x", "1e-4.csv", "-3e2_"])
def test_value_with_a_numeric_prefix_stays_text(text: str) -> None:
    assert read_value(f"a: {text}") == {"a": text}


@pytest.mark.parametrize("name", ["vertical", "features"])
def test_column_partition_is_rejected_for_local_data(name: str) -> None:
    with pytest.raises(
        ConfigError, match=f"^partition: got '{name}' with data.local: true; expected vertical"
    ):
        make_config({"partition": name, "model": "logistic", "data": {"local": True}})


@pytest.mark.parametrize(
    "exchange", [{"codec": "topk"}, {"transforms": [{"name": "adaptive_clip"}]}, {"collective": "allgather"}]
)
def test_vertical_mode_rejects_settings_that_activations_do_not_support(exchange: Any) -> None:
    with pytest.raises(ConfigError, match=r"exchange.*: got .* with partition: vertical"):
        make_config({"partition": "vertical", "model": "logistic", "exchange": exchange})


@pytest.mark.parametrize(("key", "given"), [("solver", {"name": "cocoa", "l2": 0.1}), ("stragglers", 0.5)])
def test_vertical_mode_rejects_unsupported_training_options(key: str, given: Any) -> None:
    with pytest.raises(ConfigError, match=f"training.{key}: got .* with partition: vertical"):
        make_config({"partition": "vertical", "model": "logistic", "training": {key: given}})


def named(field: str, section: type[BaseModel] = Config) -> dict[str, type[Named]]:
    """The sections that a key may hold, by name."""
    found = sections_in(section.model_fields[field].annotation)
    return {name_of(one): one for one in found if issubclass(one, Named) and not issubclass(one, Custom)}


def test_every_named_component_has_an_implementation() -> None:
    from hpc_fl import data, models
    from hpc_fl.compression.registry import CODECS
    from hpc_fl.engine import assemble
    from hpc_fl.gossip import MIXERS, topology

    homes: dict[str, Any] = {"data": data, "partition": data.partition, "model": models, "strategy": None}
    sections = [(one, name, home) for field, home in homes.items() for name, one in named(field).items()]
    for field, home in {"aggregator": None, "transforms": None, "topology": topology}.items():
        sections += [(one, name, home) for name, one in named(field, ExchangeSection).items()]
    for section, name, home in sections:
        if name not in ("mean", "hierarchical", "file"):
            made_by = section.made_by
            assert callable(resolve_name(f"hpc_fl.{made_by}") if made_by else getattr(home, name)), name
    assert set(named("cohort")) == set(assemble.COHORTS)
    assert set(named("codec", ExchangeSection)) - {"fourbit"} == {"auto", *SPECS} == {"auto", *CODECS}
    methods = get_args(GossipSection.model_fields["method"].annotation)
    assert set(methods) == {"auto", "dense", "lookahead", *MIXERS, *RULES}
    collectives = get_args(ExchangeSection.model_fields["collective"].annotation)
    assert set(collectives) == {"auto", "allgather", *REDUCTIONS}


ON_BY_DEFAULT = {
    "identity": (False, "dense"),
    "auto": (False, "auto"),
    "fp16": (False, "halves"),
    "bf16": (False, "halves"),
    "topk": (True, "sparse"),
    "{name: topk, k: 7}": (True, "sparse"),
    "randomk": (True, "linear"),
    "{name: randomk, unbiased: true}": (False, "linear"),
    "{name: threshold, eps: 0.1}": (True, "sparse"),
    "onebit": (True, "sharded"),
    "{name: onebit, segments: true}": (True, "allgather"),
    "signsgd": (False, "vote"),
    "qsgd": (False, "sharded"),
    "ternary": (True, "sharded"),
    "{name: ternary, k: 7}": (True, "allgather"),
    "lowrank": (True, "lowrank"),
    "chain": (True, "sharded"),
    "{name: chain, sparsifier: {name: topk, k: 7}}": (True, "allgather"),
    "chunks": (True, "sharded"),
    "qtopk": (True, "sparse"),
    "mine:codec": (None, "allgather"),
}
"""Whether error feedback is on unless it is configured, and the usual collective."""


@pytest.mark.parametrize(("codec", "usual"), ON_BY_DEFAULT.items())
def test_error_feedback_and_collective_default_to_what_the_codec_needs(
    codec: str, usual: tuple[bool | None, str]
) -> None:
    exchange = load_config(None, [f"exchange.codec={codec}"]).exchange
    assert (exchange.keeps, exchange.carrier) == usual
    again = load_config(None, [f"exchange.codec={codec}", "exchange.error_feedback=null"]).exchange
    assert again == exchange


@pytest.mark.parametrize("codec", ON_BY_DEFAULT)
def test_codec_specification_matches_the_built_codec(codec: str) -> None:
    import torch

    from hpc_fl.core.flat import FlatModel
    from hpc_fl.engine.plan.components import build_codec

    exchange = load_config(None, [f"exchange.codec={codec}"]).exchange
    if codec in ("mine:codec", "auto"):
        return
    made = build_codec(exchange.codec, FlatModel(torch.nn.Linear(40, 30)).shared_segments, seed=0)
    assert made.name == exchange.codec.name
    assert getattr(made, "selects", False) == exchange.codec.spec.selects
    assert not (exchange.keeps and made.unbiased)


def test_options_of_error_feedback_switch_it_on() -> None:
    exchange = load_config(None, ["exchange.codec=qsgd", "exchange.error_feedback.momentum=0.9"]).exchange
    assert exchange.keeps
    off = ["exchange.codec=topk", "exchange.error_feedback=false"]
    assert load_config(None, off).exchange.keeps is False


def test_a_pattern_may_begin_with_a_star() -> None:
    data = load_config(None, ["data={name: text, train: a}", "data.train=*.txt"]).data
    assert data.options()["train"] == "*.txt"
