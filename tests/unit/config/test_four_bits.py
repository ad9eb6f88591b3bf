"""``fourbit`` is the short spelling of ``qsgd`` with 4 bits and nearest rounding."""

import shutil

import pytest
import torch
import yaml
from laws.training_laws import config, params_of, run

from hpc_fl.cli.app import load
from hpc_fl.cluster.slurm.sweep_folder import SETTINGS, _StoredRun
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression.registry import CODECS
from hpc_fl.config import dump_config, load_config, make_config
from hpc_fl.config.codecs import SECTIONS
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.report.groups import read_groups
from hpc_fl.engine.resumed_config import config_for_resume
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError

LONG = {"name": "qsgd", "width": 4, "rounding": "nearest"}


def trained(folder, codec, exchange=None, **keys):
    keys["exchange"] = {"codec": codec, **(exchange or {})}
    return run_ranks(2, lambda ranks: params_of(run(ranks, folder, **keys)))[0]


@pytest.mark.every_case
@pytest.mark.parametrize("exchange", [{}, {"topology": "ring"}, {"levels": 2}], ids=str)
def test_both_spellings_give_one_configuration(exchange):
    assert config(exchange={"codec": "fourbit", **exchange}) == config(exchange={"codec": LONG, **exchange})


def test_a_chain_takes_the_short_name():
    short, long = (config(exchange={"codec": {"name": "chain", "values": one}}) for one in ("fourbit", LONG))
    assert short == long


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("codec", "named"), [({"name": "fourbit", "width": 8}, "width: unknown key"), ("4bit", "one of.*fourbit")]
)
def test_the_short_name_has_no_options_and_is_listed(codec, named):
    with pytest.raises(ConfigError, match=named):
        config(exchange={"codec": codec})


def test_qsgd_on_the_command_line_replaces_a_file_s_fourbit():
    asked = make_config({"exchange": {"codec": "fourbit"}}, ["exchange.codec=qsgd"])
    assert asked.exchange.codec.rounding == "stochastic"


@pytest.mark.parametrize("exchange", [{}, {"topology": "ring"}], ids=str)
@pytest.mark.parametrize(("first", "second"), [("fourbit", LONG), (LONG | {"block": 64}, "fourbit")], ids=str)
def test_a_run_resumes_under_the_other_spelling(first, second, exchange, tmp_path):
    trained(tmp_path / "resumed", first, exchange, rounds=2)
    resumed = trained(tmp_path / "resumed", second, exchange, rounds=4, resume=True)
    assert torch.equal(resumed, trained(tmp_path / "whole", "fourbit", exchange, rounds=4))


def test_a_released_run_takes_the_short_name_without_a_warning(tmp_path, released_run):
    shutil.copytree(released_run("beeb00bd/fourbit"), tmp_path / "run")
    asked = load(["exchange.codec=fourbit"], tmp_path / "run")
    assert asked == RunDir(tmp_path / "run").kept_config()
    assert not asked.origin.warnings


def test_the_header_and_a_comparison_show_the_short_name(tmp_path):
    codecs = {"short": "fourbit", "long": LONG, "stochastic": "qsgd"}
    for name, codec in codecs.items():
        trained(tmp_path / name, codec, rounds=1)
    started = next(event for event in read_jsonl(tmp_path / "long" / "events.jsonl") if "facts" in event)
    assert started["facts"]["codec"] == "fourbit"
    groups = read_groups([tmp_path / name for name in codecs])
    assert {group.name: len(group.runs) for group in groups} == {
        "exchange.codec=fourbit": 2,
        "exchange.codec=qsgd": 1,
    }


def test_a_refusal_uses_the_short_name():
    with pytest.raises(ConfigError, match=r"exchange\.codec: fourbit"):
        config(exchange={"codec": LONG, "collective": "sparse"})


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("codec", "block"),
    [
        ("fourbit", 64),
        (LONG | {"block": 512}, 64),
        (LONG | {"width": 2}, 256),
        (LONG | {"width": 8, "rounding": "adaptive"}, 64),
        ("qsgd", 512),
        ({"name": "qsgd", "block": 128}, 128),
    ],
    ids=str,
)
def test_a_written_configuration_has_the_block_in_use(codec, block):
    for section in (codec, {"name": "chain", "values": codec}):
        asked = config(exchange={"codec": section})
        tree = yaml.safe_load(dump_config(asked))
        written = tree["exchange"]["codec"]
        assert written.get("values", written)["block"] == block
        assert make_config(tree) == asked


def test_no_codec_replaces_a_number_that_its_section_writes():
    for name in ["fourbit", *(SECTIONS.keys() - {"auto", "threshold"})]:  # Those two need a run, and `eps`.
        section = config(exchange={"codec": name}).exchange.codec
        codec = section.make(CODECS, (1,), shapes=((1,),))
        numbers = {key: value for key, value in section.options().items() if type(value) in (int, float)}
        assert {key: getattr(codec, key) for key in numbers} == numbers, name


def test_another_width_takes_its_own_block_in_place_of_the_written_one():
    tree = yaml.safe_load(dump_config(config(exchange={"codec": "fourbit"})))
    assert make_config(tree, ["exchange.codec.width=2"]).exchange.codec.block == 256
    stochastic = make_config(tree, ["exchange.codec.width=2", "exchange.codec.rounding=stochastic"])
    assert stochastic.exchange.codec.block == 512
    with pytest.raises(ConfigError, match="has blocks of 256"):
        make_config(tree, ["exchange.codec.block=64", "exchange.codec.width=2"])


@pytest.fixture
def stored_with_512(tmp_path, released_run):
    """A run of the last release, with its settings as a user or a sweep has them: without the format."""
    folder = shutil.copytree(released_run("852a45d3/fourbit"), tmp_path / "old")
    tree = yaml.safe_load((folder / "config.yaml").read_text())
    assert tree["exchange"]["codec"]["block"] == 512
    del tree["format"]
    return folder, tree


def test_a_stored_512_resumes_as_64_with_its_first_command_or_its_file(stored_with_512):
    folder, tree = stored_with_512
    first_command = tree | {"exchange": {"codec": "fourbit"}}
    for asked in (make_config(first_command), make_config(tree), load_config(folder / "config.yaml")):
        assert config_for_resume(RunDir(folder), asked).exchange.codec.block == 64


def test_a_sweep_finds_its_run_that_has_stored_512(stored_with_512):
    folder, tree = stored_with_512
    (folder / SETTINGS).write_text(yaml.safe_dump(tree))
    assert _StoredRun(folder).differences(make_config(tree, ["exchange.codec={name: fourbit}"])) == []


@pytest.mark.parametrize(("width", "block"), [(2, 256), (8, 64)])
def test_a_stored_512_groups_with_a_new_run(width, block, tmp_path):
    trained(tmp_path / "new", LONG | {"width": width}, rounds=1)
    text = (tmp_path / "new" / "config.yaml").read_text()
    assert f"block: {block}\n" in text
    old = shutil.copytree(tmp_path / "new", tmp_path / "old")
    tree = yaml.safe_load(text) | {"format": 14, "seed": 99}
    tree["exchange"]["codec"]["block"] = 512
    (old / "config.yaml").write_text(yaml.safe_dump(tree))
    (old / "config.lock.yaml").unlink()
    assert [len(group.runs) for group in read_groups([tmp_path / "new", old])] == [2]
