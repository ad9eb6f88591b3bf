"""The summary of a comparison as cells of text, and as a table in Markdown or LaTeX."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final, Self, TypeAlias
from unicodedata import normalize

from hpc_fl.core.telemetry.totals import VALIDATION_SCORES
from hpc_fl.core.telemetry.units import format_bytes, format_seconds
from hpc_fl.engine.report.groups import (
    COMMON_NAMES,
    IDLE,
    SCORES_AT_BEST,
    RunGroup,
    first_reaching,
    mean_and_spread,
    metric_names,
    setting_keys,
)

Columns: TypeAlias = dict[str, list[str]]
"""The cells of a table, by their column's title."""

_SCORES: Final = ("accuracy", "loss", "model_accuracy", "auroc", "bits_per_byte")
_MARKDOWN_SPECIALS: Final = re.compile(r"[\\`*_|\[\]<>~&$]")
_GREEK: Final = "αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΥΦΨΩ"
_GREEK_COMMANDS: Final = (
    "alpha beta gamma delta varepsilon zeta eta theta iota kappa lambda mu nu xi pi rho sigma tau upsilon "
    "varphi chi psi omega Gamma Delta Theta Lambda Xi Pi Sigma Upsilon Phi Psi Omega"
)
_MATH: Final = {
    **dict(zip(_GREEK, _GREEK_COMMANDS.split(), strict=True)),
    "±": "pm",
    "µ": "mu",
    "≤": "leq",
    "≥": "geq",
    "≠": "neq",
    "≈": "approx",
    "∞": "infty",
}
_PLAIN_LATEX: Final = re.compile(r"[ -~\n°²³¹·×ßæÆøØœŒłŁ–—\u0300-\u0304\u0306-\u0308\u030a-\u030c\u0327]")  # noqa: RUF001
"""Matches what pdflatex prints without a package, once accents are split from their letters."""
_LATEX_SPECIALS: Final = str.maketrans(
    {
        **{character: f"$\\{command}$" for character, command in _MATH.items()},
        **{character: f"\\{character}" for character in "&%$#_{}"},
        # At the start of a row, these would be arguments of the line break before them.
        **{character: f"{{{character}}}" for character in "[*"},
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        "`": r"\textasciigrave{}",
        "†": r"\dag{}",
    }
)


@dataclass(frozen=True)
class Summary:
    """A table with one row for each group of runs.

    Attributes:
        settings: The settings in which the groups differ, by key.
        measures: The scores and costs.
        resolved: What ``auto`` resolved to, by key, where the runs differ in it.
        notes: The explanations of the cells' marks and names.
    """

    settings: Columns
    measures: Columns
    resolved: Columns
    notes: list[str]

    @classmethod
    def of(cls, groups: Sequence[RunGroup], target: float | None) -> Self:
        """Summarise the groups. With a ``target``, a column gives the cost of reaching that accuracy."""
        settings = {key: [_format_setting(group, key) for group in groups] for key in setting_keys(groups)}
        resolved = {key: [group.resolved[key] or "-" for group in groups] for key in groups[0].resolved}
        return cls(settings, _measures(groups, target), resolved, list(_notes(groups, target)))

    def markdown(self) -> str:
        """Return the table in GitHub's Markdown, followed by its notes."""
        header, *rows = (f"| {' | '.join(map(_escape_markdown, row))} |" for row in self._rows())
        rule = "|" + "".join("---:|" if is_numeric else "---|" for is_numeric in self._numeric())
        notes = [f"\n{_escape_markdown(note)}" for note in self.notes]
        return "\n".join([header, rule, *rows, *notes, ""])

    def latex(self) -> str:
        """Return a ``tabular`` that needs no package, followed by its notes."""
        header, *rows = (" & ".join(map(_escape_latex, row)) + r" \\" for row in self._rows())
        alignment = "".join("r" if is_numeric else "l" for is_numeric in self._numeric())
        table = [rf"\begin{{tabular}}{{{alignment}}}", r"\hline", header, r"\hline", *rows, r"\hline"]
        notes = [rf"\par{{\footnotesize {_escape_latex(note)}}}" for note in self.notes]
        return "\n".join([*table, r"\end{tabular}", *notes, ""])

    def _rows(self) -> list[Sequence[str]]:
        """Return the header and the rows."""
        titles = [*self.settings, *(f"auto: {key}" for key in self.resolved), *self.measures]
        columns = [*self.settings.values(), *self.resolved.values(), *self.measures.values()]
        return [titles, *zip(*columns, strict=True)]

    def _numeric(self) -> list[bool]:
        return [False] * (len(self.settings) + len(self.resolved)) + [True] * len(self.measures)


def _escape_markdown(text: str) -> str:
    return _MARKDOWN_SPECIALS.sub(r"\\\g<0>", _one_line(text))


def unknown_to_latex(text: str) -> list[str]:
    """Return the characters of ``text`` on which pdflatex may stop without a package."""
    return sorted({character for character in text if _PLAIN_LATEX.sub("", normalize("NFD", character))})


def _escape_latex(text: str) -> str:
    # Two hyphens would become a dash.
    return re.sub("-(?=-)", "-{}", _one_line(text).translate(_LATEX_SPECIALS))


def _one_line(text: str) -> str:
    return ", ".join(text.splitlines())


def scores_of(groups: Sequence[RunGroup]) -> list[str]:
    """Return the keys of the scores that any group has, with the user's metrics."""
    candidates = [*_SCORES, *SCORES_AT_BEST] if groups[0].best_rounds else _SCORES
    built_in = [score for score in candidates if any(group.has_score(score) for group in groups)]
    return [*built_in, *metric_names(groups)]


def _measures(groups: Sequence[RunGroup], target: float | None) -> Columns:
    """Return the columns of scores and costs."""
    scores = scores_of(groups)
    has_seeds = any(len(group.runs) > 1 for group in groups)
    has_evaluation_bytes = any(any(group.values("evaluation_bytes")) for group in groups)
    has_warnings = any(group.warned_runs for group in groups)

    columns: Columns = defaultdict(list)
    for group in groups:
        if has_seeds:
            repeats = "" if group.seeds == len(group.runs) else f" ({len(group.runs)} runs)"
            columns["seeds"].append(f"{group.seeds}{repeats}")
        if group.best_rounds:
            mean, spread = mean_and_spread(group.values("best_round"))
            columns["best round"].append(f"{round(mean, 1):g}" + (f" ± {spread:.1f}" if spread else ""))
        for score in scores:
            title = "own models" if score == "model_accuracy" else score
            columns[title].append(_format_score(group, score))
        sent = format_bytes(fmean(group.values("training_bytes")))
        columns["sent in training"].append(f"{sent}*" if group.is_simulated else sent)
        if has_evaluation_bytes:
            columns["sent in eval."].append(format_bytes(fmean(group.values("evaluation_bytes"))))
        columns["time"].append(format_seconds(fmean(group.values("seconds"))))
        if target is not None:
            columns[f"to {target:g}"].append(_format_cost_to_target(group, target))
        if any(other.diverged_runs for other in groups):
            columns["diverged"].append(_format_count(group.diverged_runs, group))
        if has_warnings:
            columns["warned"].append(_format_count(group.warned_runs, group))
    return columns


def _format_count(runs: int, group: RunGroup) -> str:
    return f"{runs} of {len(group.runs)}" if runs else "-"


def _notes(groups: Sequence[RunGroup], target: float | None) -> Iterator[str]:
    runs = [run for group in groups for run in group.runs]
    scores = scores_of(groups)
    if len(runs) > len(groups):
        yield "mean ± sample standard deviation over the seeds"
    else:
        yield "one seed in each row"
    yield from _best_round_notes(groups, scores)
    if any(group.is_simulated for group in groups):
        yield "* what the parties would send from a rank each"
    if any(run.compared.totals.sampled.intersection(scores) for run in runs):
        yield "~ own models: from a sample of the test set; evaluate.samples=all scores all of it"
    if any(run.estimated_rounds and (target is not None or run.compared.totals.estimated) for run in runs):
        yield "~ from an estimate of the mean model"
    if any(run.compared.totals.estimated.intersection(scores) and not run.estimated_rounds for run in runs):
        yield "~ estimated from the sites' coarse counts"

    settings = [setting for group in groups for setting in group.settings.items()]
    if any(IDLE in value for _, value in settings):
        yield f"† {IDLE}: train with -n 2 or more"
    renamed = [
        f"{name} is {key}={value}" for (key, value), name in COMMON_NAMES.items() if (key, value) in settings
    ]
    if renamed:
        yield ", and ".join(renamed)


def _best_round_notes(groups: Sequence[RunGroup], scores: Sequence[str]) -> Iterator[str]:
    """Say which data have chosen the best rounds, and which scores come from the validation data."""
    groups_by_note: dict[str, dict[str, None]] = defaultdict(dict)
    for group in groups:
        for best in group.best_rounds:
            choice = f"scores of the best round, chosen on {best.chosen_on} data by {best.monitored.name}"
            if best.chosen_on == "test":
                choice += ", so the test scores are too good"
            groups_by_note[choice][group.name] = None
            unnamed = [score for score in scores if score in best.validation - VALIDATION_SCORES.keys()]
            if unnamed:
                note = f"validation scores, from evaluate.holdout: {', '.join(unnamed)}"
                if best.chosen_on == "validation":
                    note += ", which are too good, because their samples have chosen the round"
                groups_by_note[note][group.name] = None
    for note, names in groups_by_note.items():
        yield note if len(names) == len({group.name for group in groups}) else f"{note} ({'; '.join(names)})"


def _format_setting(group: RunGroup, key: str) -> str:
    value = group.shown(key)
    return COMMON_NAMES.get((key, value), value).replace(f"({IDLE})", "†")


def _format_score(group: RunGroup, score: str) -> str:
    if not group.has_score(score):
        return "-"
    mean, spread = mean_and_spread(group.values(score))
    about = "~" if group.is_inexact(score) else ""
    return f"{about}{mean:.4f}" + (f" ± {spread:.4f}" if group.seeds > 1 or spread else "")


def _format_cost_to_target(group: RunGroup, target: float) -> str:
    """Format the rounds, training bytes and time to the ``target`` accuracy, over the runs that reach it."""
    reached = (first_reaching(run, target) for run in group.runs)
    costs = [(cost.round, cost.training, cost.elapsed) for cost in reached if cost is not None]
    if not costs:
        return "never"
    units: tuple[Callable[[float], str], ...] = (
        lambda rounds: f"{round(rounds, 1):g}",
        format_bytes,
        format_seconds,
    )
    # The slice drops the spread if only one run has reached the target.
    rounds, sent, seconds = (
        " ± ".join(map(unit, mean_and_spread(values)[: len(costs)]))
        for unit, values in zip(units, zip(*costs, strict=True), strict=True)
    )
    count_note = f" ({len(costs)} of {len(group.runs)})" if len(costs) < len(group.runs) else ""
    about = "~" if any(run.estimated_rounds for run in group.runs) else ""
    return f"{seconds}{count_note}\n{about}{rounds} rounds\n{sent}"
