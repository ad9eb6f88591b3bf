"""The help of the command line: groups, summaries, examples and the options of each benchmark."""

import re
import shlex
import subprocess
import sys
from importlib import import_module

import pytest
import typer
from typer.testing import CliRunner

import benchmarks.__main__
from benchmarks import SUITE, accuracy, dp_sgd, language, pace, parallel, robust, step, strategies
from benchmarks.gossip import digits
from benchmarks.gossip.cases import LAB
from benchmarks.round import SHAPES
from hpc_fl.bench.catalog import INSTALLED
from hpc_fl.bench.collectives.cases import CASES as SCHEMES
from hpc_fl.cli import app
from hpc_fl.cli.help import GROUPS

GROUP = typer.main.get_command(app)
SUITE_OF = {name: suite for suite in (INSTALLED, SUITE) for name in suite.benchmarks}
BENCHMARKS = {**INSTALLED.benchmarks, **SUITE.benchmarks}


def help_of(*words, program=app):
    result = CliRunner().invoke(program, [*words, "--help"], terminal_width=80)
    assert result.exit_code == 0, result.output
    return result.output


def benchmark_help(suite, *words):
    if suite is INSTALLED:
        return help_of("bench", *words)
    return help_of(*words, program=benchmarks.__main__.app)


def test_every_command_is_in_one_group_and_train_is_first():
    text = help_of()
    listed = re.findall(r"^  ([a-z]+)  ", text, re.MULTILINE)
    assert listed[0] == "train"
    assert sorted(listed) == sorted(GROUP.commands)
    assert all(f"\n{heading}:\n" in text for heading in GROUPS)


@pytest.mark.parametrize("name", GROUP.commands)
def test_summary_is_a_whole_sentence_on_one_line(name):
    summary = GROUP.commands[name].help.partition("\n\n")[0]
    assert summary.endswith(".")
    assert summary in help_of()


@pytest.mark.parametrize("name", GROUP.commands)
def test_command_explains_every_parameter_and_has_valid_examples(name):
    command = GROUP.commands[name]
    assert all(parameter.help for parameter in command.params)
    text = command.get_help(typer.Context(command, info_name=name))
    lines = re.findall(rf"^ +hpc-fl {name}\b(.*)$", text.partition("Examples:")[2], re.MULTILINE)
    assert lines
    for line in lines:
        command.make_context(name, shlex.split(line.removesuffix("--help")))


def test_bench_help_lists_every_benchmark_with_its_summary():
    for suite, other in ((INSTALLED, SUITE), (SUITE, INSTALLED)):
        text = " ".join(benchmark_help(suite).split())
        assert all(f"{name} {benchmark.summary}" in text for name, benchmark in suite.benchmarks.items())
        assert f"{other.command} NAME" in text


@pytest.mark.parametrize("name", BENCHMARKS)
def test_benchmark_help_shows_its_options_with_meanings_and_defaults(name):
    benchmark = BENCHMARKS[name]
    text = "".join(benchmark_help(SUITE_OF[name], name).split())
    keys = set()
    for options in (benchmark.options, *benchmark.case_options.values()):
        keys |= options.keys()
        for key, (default, meaning) in options.items():
            assert "".join(f"{key}{meaning}{f'[default:{default}]' if default else ''}".split()) in text
    assert {word.partition("=")[0] for word in benchmark.quick.split()} <= keys


@pytest.mark.parametrize("name", sorted(BENCHMARKS.keys() - {"scaling"}))
def test_benchmark_parses_the_declared_defaults(name, monkeypatch):
    class ParsedError(Exception):
        pass

    module = import_module(f"{SUITE_OF[name].package}.{name}")
    options_type = module.BenchmarkOptions

    def parse(*arguments, **computed):
        raise ParsedError(options_type(*arguments, **computed))

    monkeypatch.setattr(module, "BenchmarkOptions", parse)
    with pytest.raises(ParsedError) as caught:
        next(module.run({}))
    (parsed,) = caught.value.args
    assert parsed == {
        key: parsed[key] if default is None else default
        for key, (default, _) in BENCHMARKS[name].options.items()
    }


@pytest.mark.parametrize(
    ("name", "key", "cases"),
    [
        ("accuracy", "case", accuracy.TARGETS),
        ("collectives", "schemes", SCHEMES),
        ("dp_sgd", "model", dp_sgd.MODELS),
        ("gossip", "case", digits.CASES),
        ("gossip", "schemes", LAB),
        ("language", "case", language._CASES),
        ("pace", "case", pace.CASES),
        ("parallel", "case", parallel._CASES),
        ("robust", "lie", robust.ATTACKS),
        ("robust", "rule", robust.RULES),
        ("round", "shape", SHAPES),
        ("step", "case", step._CASES),
        ("strategies", "strategy", strategies.STRATEGIES),
    ],
)
def test_default_names_every_case_that_the_benchmark_has(name, key, cases):
    assert BENCHMARKS[name].options[key][0].split(",") == list(cases)


def test_benchmark_help_imports_no_benchmark():
    program = (
        "import sys; from hpc_fl.cli import app; app(['bench', 'kernels', '--help'], standalone_mode=False); "
        "from benchmarks.__main__ import app; app(['round', '--help'], standalone_mode=False); "
        "assert not {'torch', 'numpy', 'rich', 'hpc_fl.bench.kernels', 'benchmarks.round'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], timeout=60, check=True, capture_output=True)


@pytest.mark.parametrize("name", ["train", "submit"])
def test_examples_of_codecs_begin_with_four_bits(name):
    assert set(re.findall(r"exchange\.codec=(\w+)", help_of(name))) == {"fourbit"}


def test_train_says_where_the_keys_are_listed():
    text = " ".join(help_of("train").split())
    assert "hpc-fl config prints the keys" in text
    assert "docs/reference/configuration.md" in text
