"""Whatever YAML can say is written, sent and read back unchanged."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config import dump_config, load_config, make_config
from hpc_fl.config.load import dump_settings, pack_sections, parse_override, parse_yaml, unpack_sections
from hpc_fl.config.scopes import leaves
from hpc_fl.config.values import read_written, write_value
from hpc_fl.engine.agreement.proposal import Proposal, share_proposal
from hpc_fl.errors import ConfigError
from hpc_fl.sites.policy.functions import references_in
from hpc_fl.sites.policy.paths import locations_in

LOOKALIKES = [
    "1234e56",
    "1e-4",
    "-.5E3",
    "007",
    "no",
    "null",
    "~",
    "2026-01-02",
    "1:30",
    "<<",
    "=",
    ".nan",
    "",
]
KEYS = (
    st.sampled_from(LOOKALIKES)
    | st.text(max_size=8)
    | st.integers()
    | st.floats(allow_nan=False)
    | st.booleans()
    | st.none()
    | st.binary(max_size=8)
    | st.dates()
    | st.datetimes().map(lambda moment: moment.replace(fold=0))
)
VALUES = st.recursive(
    KEYS | st.floats() | st.sets(KEYS, max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(KEYS, inner, max_size=3)
        | st.lists(st.tuples(inner, inner), max_size=2)
    ),
    max_leaves=8,
)


def exactly(value):
    """A form in which 1, 1.0 and True differ, the order of a mapping counts, and NaN equals itself."""
    if isinstance(value, dict | list | tuple):
        return type(value), list(map(exactly, value.items() if isinstance(value, dict) else value))
    return sorted(map(repr, value)) if isinstance(value, set) else repr(value)


def with_argument(value):
    return make_config(
        {
            "model": {"name": "mine:net", "args": {"x": value}},
            "training": {"optimizer_groups": {"a": {"lr": 1}}},
        }
    )


@given(VALUES)
@example({0: 1.0, "0": [float("nan"), float("-inf")], "texts": LOOKALIKES, "pairs": [(b"\xff", {"a", 1})]})
def test_an_argument_survives_every_way_of_writing_it(value):
    config = with_argument(value)
    trees = [
        config.tree(),
        parse_yaml(dump_config(config), "file"),
        parse_yaml(dump_settings(config), "job"),
        read_written(dump_config(config)),
        unpack_sections(json.loads(json.dumps(pack_sections(config)))),
    ]
    for tree in trees:
        assert exactly(make_config(tree).model.args["x"]) == exactly(value)
    assert exactly(parse_override(f"x={write_value(value)}")[1]) == exactly(value)


def test_an_exponent_is_a_plain_number_in_every_collection():
    config = load_config(None, ["model=mine:net", "model.args.x={1e3: !!set {1e2}, a: !!pairs [b: 1e1]}"])
    assert exactly(config.tree()["model"]["args"]["x"]) == exactly({1e3: {1e2}, "a": [("b", 1e1)]})


def test_a_dotted_override_names_the_key_that_yaml_would():
    tree = {"model": {"name": "mine:net", "args": {"x": {0: 1, "1": 1, 0.5: {"a": 1}}}}}
    overrides = [f"model.args.x.{key}=2" for key in (0, 1, 2)]
    assert make_config(tree, overrides).model.args["x"] == {0: 2, "1": 2, 0.5: {"a": 1}, 2: 2}


def received(text):
    message = json.dumps(["run", text, text]).encode()
    return run_ranks(1, lambda transport: share_proposal(transport, message, limited=True))[0]


def test_a_site_gets_the_leads_values():
    tree = with_argument({0: "1e3"}).tree()
    assert received(json.loads(Proposal("run", tree, tree).encode())[1]).offered == tree


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("a: !!python/name:os.getcwd", "constructor"),
        ("a: " + "[" * 70 + "]" * 70, "nested"),
        ("a: &a [*a]", "alias"),
        ("[1]", "malformed"),
        (str({number * (2**61 - 1): 0 for number in range(1002)}), "keys of over 60 bits"),
    ],
    ids=["object", "deep", "cycle", "list", "equal hashes"],
)
def test_a_site_reads_the_leads_configuration_within_limits(text, problem):
    with pytest.raises(ConfigError, match=f"lead .* cannot be read: .*{problem}"):
        received(text)


@pytest.mark.parametrize("wrap", [str.encode, lambda text: {text}, lambda text: [(0, text)]])
def test_a_site_finds_files_and_functions_in_every_kind_of_value(wrap):
    values = leaves(with_argument([wrap("/data/other.csv"), wrap("os:getcwd")]).tree())
    assert locations_in("model.args.x", values["model.args.x"]) == ["/data/other.csv"]
    assert "os:getcwd" in [reference.name for reference in references_in(values)]
