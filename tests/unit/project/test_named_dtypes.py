"""The library's own tensors do not depend on ``torch.set_default_dtype``."""

import ast
import re
from pathlib import Path

import hpc_fl

FACTORY = re.compile(r"torch\.(zeros|ones|empty|full|rand|randn|eye|linspace)\b")


def test_every_new_tensor_names_its_dtype():
    unnamed = []
    for path in Path(hpc_fl.__file__).parent.rglob("*.py"):
        if "bench" in path.parts or not FACTORY.search(text := path.read_text()):  # No script runs these.
            continue
        for call in ast.walk(ast.parse(text)):
            is_factory = isinstance(call, ast.Call) and FACTORY.fullmatch(ast.unparse(call.func))
            if is_factory and not {one.arg for one in call.keywords} & {"dtype", "out", None}:
                unnamed.append(f"{path}:{call.lineno}")
    assert not unnamed
