"""The CPU kernels stay in bounds under the address sanitizer, even on malformed payloads."""

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterable
from pathlib import Path

import nanobind
import pytest
from standin.build import cached_build, compiler_version

TESTS = Path(__file__).parents[3]
NANOBIND = Path(nanobind.include_dir()).parent
INCLUDES = (
    NANOBIND / "include",
    NANOBIND / "src",
    NANOBIND / "ext/robin_map/include",
    sysconfig.get_path("include"),
)
SOURCES = TESTS.parent / "kernels" / "cpu"
FLAGS = ("-std=c++17", "-ffp-contract=off", "-fopenmp", "-fPIC")
SANITIZERS = ("-Og", "-g1", "-fsanitize=address,undefined", "-fno-sanitize-recover=undefined")
NOT_OURS = "nanobind.cpp"
"""It takes the compiler most of the time, and has tests of its own."""
TIME_LIMIT = 300.0


def compiled(source: Path) -> Path:
    """Return the source's object file, which is cached by a hash of the source, the headers and the tools."""
    checks = () if source.name == NOT_OURS else SANITIZERS
    includes = f"-I{SOURCES}", *(f"-isystem{path}" for path in INCLUDES)
    headers = [one.read_text() for one in sorted(SOURCES.iterdir()) if one.suffix != ".cpp"]
    inputs = source.read_text(), headers, FLAGS, checks, compiler_version(), nanobind.__version__, sys.version

    def build(folder: Path) -> None:
        gxx("-c", *checks, *includes, str(source), "-o", str(folder / "unit.o"))

    return cached_build(inputs, build) / "unit.o"


def linked(objects: Iterable[Path], folder: Path) -> Path:
    library = folder / "_cpu.so"
    gxx("-shared", *SANITIZERS, *sorted(map(str, objects)), "-o", str(library))
    return library


def gxx(*arguments: str) -> None:
    subprocess.run(["g++", *FLAGS, *arguments], check=True, timeout=TIME_LIMIT)


@pytest.fixture(scope="module")
def objects(need: Callable[[object, str], None]) -> dict[str, Path]:
    """Each source, compiled."""
    need(shutil.which("g++"), "g++")
    return {source.name: compiled(source) for source in SOURCES.glob("*.cpp")}


def runtime(name: str) -> str:
    """Return the path of one of the compiler's runtime libraries."""
    command = ["g++", f"-print-file-name={name}"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=TIME_LIMIT)
    return done.stdout.strip()


def run(library: Path, flips: int) -> "subprocess.CompletedProcess[str]":
    env = os.environ | {
        # The sanitizer looks for the function that throws when it starts.
        "LD_PRELOAD": f"{runtime('libasan.so')} {runtime('libstdc++.so')}",
        "ASAN_OPTIONS": "detect_leaks=0",  # Python's own
        "PYTHONPATH": os.pathsep.join([str(TESTS), str(TESTS.parent), os.environ["PYTHONPATH"]]),
    }
    command = [sys.executable, str(Path(__file__).with_name("sanitized.py")), str(library), str(flips)]
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=TIME_LIMIT)


@pytest.mark.slow
def test_no_kernel_accesses_out_of_bounds(objects: dict[str, Path], tmp_path: Path) -> None:
    done = run(linked(objects.values(), tmp_path), 100)
    assert done.returncode == 0, done.stderr[-4000:]
    assert int(done.stdout.split()[-1]) > 700, "hardly any of the altered payloads was refused"


@pytest.mark.slow
def test_sanitizer_detects_injected_off_by_one(objects: dict[str, Path], tmp_path: Path) -> None:
    wrong = tmp_path / "sparse.cpp"
    text = (SOURCES / wrong.name).read_text()
    assert "indices[j] < n;" in text
    wrong.write_text(text.replace("indices[j] < n;", "indices[j] <= n;"))
    done = run(linked((objects | {wrong.name: compiled(wrong)}).values(), tmp_path), 0)
    assert done.returncode != 0
    assert "heap-buffer-overflow" in done.stderr
