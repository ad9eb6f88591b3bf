"""Reads and writes the file of a release's results, with which a later run of the panel is compared."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final, Self

from benchmarks.panel.drawn_runs import NO_FEEDBACK, Method, Outcome, Outcomes
from benchmarks.panel.draws import Draw
from hpc_fl.bench.record import hardware
from hpc_fl.core.json_input import parse_json
from hpc_fl.errors import ConfigError

RELEASED: Final = Path(__file__).parents[1] / "panel.json"
_ADVICE: Final = (
    "Write such a file by running the unchanged code with record=FILE, or compare with no release by an "
    "empty baseline=."
)


@dataclass(frozen=True)
class Baseline:
    """The results of a release. Without a ``path`` there are none, and nothing is compared."""

    path: str = ""
    release: str = ""
    _content: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def read(cls, path: str) -> Self:
        """Read a file that :class:`Recording` wrote, or raise ConfigError."""
        if not path:
            return cls()
        with _reading(path, "key"):
            content = parse_json(Path(path).read_text())
            return cls(path, content["release"], content)

    @property
    def predates_draws(self) -> bool:
        """Whether a release wrote the file whose panel had only rows."""
        return bool(self.path) and "draws" not in self._content

    def scores(self, titles: Sequence[str], seeds: Sequence[int]) -> dict[str, list[float]]:
        """Return each row's score for each seed, or raise ConfigError if one is missing."""
        if not self.path:
            return {}
        with _reading(self.path, "row or seed"):
            return {title: [self._content["scores"][title][str(seed)] for seed in seeds] for title in titles}

    def false_warnings(self) -> dict[str, int]:
        """Return each row's number of healthy runs that warned. Older files record none."""
        with _reading(self.path, "key"):
            return dict(self._content.get("false_warnings", {}))

    def outcomes(self, methods: Mapping[Draw, Sequence[Method]]) -> Outcomes:
        """Return the outcome of each draw under its methods, or raise ConfigError if one is missing.

        Only :data:`NO_FEEDBACK` may be missing, because releases before 0.10 did not run it.
        """
        if not self.path:
            return {}
        outcomes: Outcomes = {}
        with _reading(self.path, "draw or codec"):
            for draw, draw_methods in methods.items():
                stored = self._content.get("draws", {})[_key(draw)]
                outcomes[draw] = {}
                for method in draw_methods:
                    if method.codec != NO_FEEDBACK or method.title in stored:
                        outcomes[draw][method] = Outcome(**stored[method.title])
        return outcomes


class Recording:
    """Rewrites a file after each result, so that an interrupt loses none. An empty path writes nothing."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._content: dict[str, Any] = {
            "release": version("hpc_fl"),
            "hardware": hardware(),
            "false_warnings": {},
            "scores": {},
            "draws": {},
        }
        self._write()

    def add_row(self, title: str, scores: Mapping[int, float]) -> None:
        """Store a row's scores by seed."""
        self._content["scores"][title] = scores
        self._write()

    def add_false_warnings(self, title: str, count: int) -> None:
        """Store the number of a row's healthy runs that warned of noise."""
        self._content["false_warnings"][title] = count
        self._write()

    def add_draw(self, draw: Draw, outcomes: Mapping[Method, Outcome]) -> None:
        """Store a draw's outcomes."""
        by_title = {method.title: outcome._asdict() for method, outcome in outcomes.items()}
        self._content["draws"][_key(draw)] = by_title
        self._write()

    def _write(self) -> None:
        if not self._path:
            return
        try:
            Path(self._path).write_text(json.dumps(self._content, indent=1) + "\n")
        except OSError as error:
            raise ConfigError(f"record: {self._path} cannot be written ({error.strerror})") from error


def _key(draw: Draw) -> str:
    """Name a draw by more than its seed, so that a file of differently drawn runs is refused."""
    return f"{draw.seed}: {draw.describe()}"


@contextmanager
def _reading(path: str, entry: str) -> Iterator[None]:
    """Turn the errors of a damaged file, or of one that lacks an ``entry``, into ConfigError."""
    try:
        yield
    except KeyError as error:
        raise ConfigError(f"baseline: {path} lacks the {entry} {error}. {_ADVICE}") from error
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"baseline: {path} cannot be read ({error}). {_ADVICE}") from error
