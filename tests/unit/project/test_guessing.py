"""Only the listed files read frames or bytecode, or patch a library. Tests see our warnings."""

import ast
import re
import sys

import pytest
from support import jobs
from support.silence import only_expected_warnings

# This list may only shrink. Answer a new case with an argument, a clear error or a sentence in the manual.
ALLOWED = """
cluster/checks/report.py
comm/exits.py
comm/gate/gate.py
comm/group/departure.py
comm/guard.py
comm/launch/site/sitecustomize.py
comm/launchers.py
comm/stalls.py
comm/torch/signal_handlers.py
core/flat/layers.py
core/lazy.py
data/loading/forking.py
data/pytorch/nesting.py
ddp/distributed_checkpoint.py
elastic/loop.py
horovod/recovery.py
horovod/world.py
integrations/accelerate.py
integrations/lightning.py
integrations/own_collectives.py
integrations/trainer_evaluation.py
integrations/trainer_launch.py
integrations/transformers.py
models/deferred/tensor.py
models/state/object_state.py
optimizers/buckets/bucketing.py
optimizers/parties/checkpoint.py
parallel/traced/python_state.py
privacy/accounting.py
sites/policy/components.py
training/evaluation/user_metrics.py
training/executors/isolation.py
"""
READS = re.compile(
    r"_getframe|_current_frames|currentframe|(walk|extract)_stack|get_refer(ent|rer)s|getsource\w*|get_instructions"
    r"|(f|tb|gi)_(locals|globals|back|code|lasti|frame)|co_\w+|__(code|closure|globals)__|set(trace|profile)"
)
PATCHES = re.compile(
    r"(sys\.meta_path|copyreg\.\w+)\.(insert|append|setdefault)|copyreg\.pickle|inspect\.stack"
)


def guesses(source):
    """Return whether code inspects frames or bytecode, or assigns into an imported name or to a method."""
    nodes = list(ast.walk(ast.parse(source)))
    foreign = set()
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = (one for one in node.names if "hpc_fl" not in (getattr(node, "module", "") or one.name))
            foreign |= {one.asname or one.name.partition(".")[0] for one in names}

    def is_guess(node):
        match node:
            case ast.Attribute(attr=name) | ast.alias(name=name) if READS.fullmatch(name) or name == "dis":
                return True
            case ast.Attribute(ctx=ast.Store(), attr=name):
                return ast.unparse(node).partition(".")[0] in foreign or re.fullmatch(
                    r"__\w*(init|attr|call)\w*", name
                )
            case ast.Call(func=ast.Name(id="setattr"), args=[owner, *_]):
                return ast.unparse(owner) != "self"
            case ast.Call(func=ast.Attribute(attr="insert" | "append" | "setdefault" | "pickle" | "stack")):
                return PATCHES.fullmatch(ast.unparse(node.func))
        return False

    return "method-assign" in source or any(map(is_guess, nodes))


@pytest.mark.slow
def test_exactly_the_listed_files_guess():
    package = jobs.ROOT / "hpc_fl"
    found = {str(file.relative_to(package)) for file in package.rglob("*.py") if guesses(file.read_text())}
    assert found == set(ALLOWED.split())
    in_benchmarks = [file for file in (jobs.ROOT / "benchmarks").rglob("*.py") if guesses(file.read_text())]
    assert in_benchmarks == [jobs.ROOT / "benchmarks" / "simulators" / "in_pfl.py"]


@pytest.mark.parametrize(
    "source",
    [
        "sys._getframe()",
        "import dis",
        "f.__code__",
        "from torch import nn\nnn.Module.to = f",
        "setattr(a, b, c)",
    ],
)
def test_a_guess_is_found(source):
    assert guesses(source)


@pytest.mark.parametrize(
    "code",
    [
        "__name__ = 'hpc_fl.ddp'; import warnings; warnings.warn('doubt', stacklevel=2)",
        "import logging; logging.getLogger('hpc_fl.run').warning('doubt')",
        """open('events.jsonl', 'w').write('{"text": "warning: doubt"}')""",
    ],
    ids=["python", "log", "event"],
)
def test_an_unexpected_warning_of_another_process_fails_a_test(code, tmp_path):
    with pytest.raises(AssertionError, match="doubt"), only_expected_warnings(tmp_path):
        jobs.run([sys.executable, "-c", code], tmp_path)
