"""The one YAML reader: anchors, repeated keys, and limits under a memory cap."""

import re
from pathlib import Path

import pytest
import yaml
from support.memory_cap import outcomes_under_memory_cap

import hpc_fl
from hpc_fl.cluster.slurm.sweep import read_sweep
from hpc_fl.config.load import load_config, make_config, parse_yaml
from hpc_fl.config.yaml_limits import MAX_DEPTH, MAX_SIZE, MAX_VALUES
from hpc_fl.errors import ConfigError


def laughs(first="[x,x,x,x,x,x,x,x,x]", form="[{}]", levels=12):
    """A flow sequence in which each anchor repeats the one before nine times."""
    rest = (f"&a{i} " + form.format(",".join([f"*a{i - 1}"] * 9)) for i in range(1, levels))
    return f"[{','.join([f'&a0 {first}', *rest])}]"


def in_file(text):
    def load(folder):
        (folder / "run.yaml").write_text(text())
        load_config(folder / "run.yaml")

    return load


def endless_file(folder):
    with (folder / "run.yaml").open("wb") as file:
        file.truncate(1 << 32)  # Sparse, and larger than the cap.
    load_config(folder / "run.yaml")


CHAIN = ",".join(["&a0 []", *(f"&a{i} [*a{i - 1}]" for i in range(1, 100))])
REJECTED = {
    "aliases": (in_file(lambda: f"name: {laughs()}"), "more than 200,000 values"),
    "merges": (in_file(lambda: f"name: {laughs('{x: 1}', '{{<<: [{}]}}')}"), "more than 200,000 values"),
    "aliases of a long text": (in_file(lambda: f"name: {laughs('x' * 100_000)}"), "longer than 8 MiB"),
    "flow depth": (in_file(lambda: "name: " + "[" * 100), "limit of 64 levels"),
    # Newer versions of libyaml stop at their own limit of the nesting, before they give an event.
    "endless flow depth": (in_file(lambda: "name: " + "[" * 1_000_000), " nest"),
    "block depth": (in_file(lambda: "- " * 1000), "limit of 64 levels"),
    "depth by aliases": (in_file(lambda: f"name: [{CHAIN}]"), "limit of 64 levels"),
    "recursion": (in_file(lambda: "name: &a {x: [*a]}"), "a value that contains it"),
    "many values": (in_file(lambda: f"name: [{'x,' * 2 * MAX_VALUES}]"), "more than 200,000 values"),
    "long integer": (in_file(lambda: "rounds: !!int " + "1:" * 1_000_000 + "1"), "invalid int"),
    "long digits": (in_file(lambda: "rounds: [" + "1" * 1_000_000 + "]"), "rounds: got ['111"),
    "many errors": (in_file(lambda: "".join(f"key{i}: 1\n" for i in range(2000))), "more errors"),
    "large file": (endless_file, "limit of 8 MiB"),
    "long text": (lambda _: parse_yaml("#" * (MAX_SIZE + 1), "the lead's configuration"), "limit of 8 MiB"),
    "override": (lambda _: load_config(None, [f"name={laughs()}"]), "name: cannot be read"),
    "deep override": (lambda _: load_config(None, ["a." * 5000 + "a=1"]), "at most 64 parts"),
    "sweep": (lambda _: read_sweep(f"'name={laughs()}'"), "more than 200,000 values"),
    "sweep range": (lambda _: read_sweep("seed=0..99999999999"), "limit of 100,000"),
    "sweep grid": (lambda _: read_sweep("a=1..999 b=1..999 c=1..999"), "limit of 100,000"),
}
CASES = {name: case for name, (case, _) in REJECTED.items()}


@pytest.mark.slow
def test_input_above_a_limit_gets_one_short_error_under_a_memory_cap(tmp_path):
    outcomes = outcomes_under_memory_cap(__file__, tmp_path, headroom=256 << 20)
    for name, (_, says) in REJECTED.items():
        assert outcomes[name].get("error") == "ConfigError", name
        assert says in outcomes[name]["message"], name
        assert max(map(len, outcomes[name]["message"].splitlines())) < 600, name


def test_input_at_real_sizes_is_read():
    genes = [f"ENSG{number:011}" for number in range(25_000)]
    tree = parse_yaml(f"features: [{', '.join(genes)}]\nlr: 1e-4", "run.yaml")
    assert tree == {"features": genes, "lr": 1e-4}
    assert parse_yaml("a: " + "[" * (MAX_DEPTH - 1) + "]" * (MAX_DEPTH - 1), "run.yaml")


def test_anchors_and_merges_mean_what_they_mean_in_yaml(caplog):
    text = "a: &a {x: 1, y: &y [2]}\nb: &b {<<: *a, x: 3}\nc: {<<: [*b, {z: 4}], w: *y}\n"
    assert parse_yaml(text, "run.yaml", unique_keys=True) == yaml.safe_load(text)
    assert not caplog.text


def test_a_repeated_key_is_named_with_both_lines(caplog):
    text = "exchange: {secure: {}}\nrounds: 2\nexchange: {}\n"
    says = "'exchange' is in line 1 and again in line 3"
    assert parse_yaml(text, "run.yaml") == {"exchange": {}, "rounds": 2}
    assert says in caplog.text
    with pytest.raises(ConfigError, match=says):
        parse_yaml(text, "policy.yaml", unique_keys=True)


@pytest.mark.parametrize(
    "value", ["2026-13-45", "!!bool maybe", "!!int ''", "!!python/name:os.sep", "{[1]: 2}"]
)
def test_a_value_that_cannot_be_built_gets_one_error(value):
    with pytest.raises(ConfigError, match=r"run\.yaml: not YAML"):
        parse_yaml(f"name: {value}", "run.yaml")


@pytest.mark.parametrize("value", ["four", [4], None])
def test_a_format_that_is_no_number_gets_one_error(value):
    with pytest.raises(ConfigError):
        make_config({"format": value})


def test_no_module_reads_yaml_by_itself():
    own_reader = re.compile(r"yaml\.(\w*load\w*|compose\w*)\(|from yaml import .*load")
    files = Path(hpc_fl.__file__).parent.rglob("*.py")
    texts = {path.name: text for path in files if "yaml" in (text := path.read_text())}
    assert [name for name, text in texts.items() if own_reader.search(text)] == ["values.py"]
    # Its reader has no limits. It serves only the ranks of one user, who may build any configuration.
    assert sorted(name for name, text in texts.items() if "read_written" in text) == [
        "proposal.py",
        "values.py",
    ]
