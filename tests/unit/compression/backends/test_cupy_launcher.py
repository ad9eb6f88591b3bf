"""Compilation of the CUDA kernels, with a fake CuPy."""

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hpc_fl.compression.backends.cupy_launcher import CupyLauncher
from hpc_fl.errors import ConfigError


class _Compiler:
    """A fake CuPy. Like the real one, its RawModule adds -ftz=true when it compiles source."""

    def __init__(self, capability: str) -> None:
        self.asked: list[tuple[str, ...]] = []
        self.loaded: list[bytes] = []
        cuda = SimpleNamespace(
            is_available=lambda: True,
            Device=lambda: SimpleNamespace(id=0, compute_capability=capability),
            runtime=SimpleNamespace(getDevice=lambda: 0),
            nvrtc=SimpleNamespace(getVersion=lambda: (13, 0)),
            compiler=SimpleNamespace(compile_using_nvrtc=self.compile),
        )
        self.cupy = SimpleNamespace(cuda=cuda, RawModule=self.module)

    def compile(self, source: str, options: tuple[str, ...]) -> tuple[bytes, None]:
        self.asked.append(options)
        return source.encode(), None

    def module(self, code: str | None = None, path: str = "", options: tuple[str, ...] = ()) -> Any:
        if code is None:
            self.loaded.append(Path(path).read_bytes())
        else:
            self.compile(code, (*options, "-ftz=true"))
        return SimpleNamespace(get_function=lambda _: lambda *_: None)


def test_subnormals_are_not_flushed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The kernels are compiled with ftz=false, once, and a second launcher loads the cached binary."""
    monkeypatch.setenv("CUPY_CACHE_DIR", str(tmp_path / "cache"))
    made_up = _Compiler("90")
    monkeypatch.setitem(sys.modules, "cupy", made_up.cupy)
    for _ in range(2):
        CupyLauncher().launch("sign", "sign_pack", 1, 256, ())
    (options,) = made_up.asked
    assert [one.lstrip("-") for one in options if "ftz" in one] == ["ftz=false"]
    assert b"sign_pack" in made_up.loaded[0] == made_up.loaded[1]


def test_a_gpu_that_is_too_old_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cupy", _Compiler("61").cupy)
    with pytest.raises(ConfigError, match=r"GPU 0 has compute capability 6\.1, the kernels need 7\.0"):
        CupyLauncher()
