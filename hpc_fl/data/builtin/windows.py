"""Windows of text, each labelled with its next character, and the passages from which they were cut.

A *span* is a window followed by its label. LEAF has one at every character, so neighbours overlap.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise


def shift(span: str, later: str) -> int | None:
    """Return how many characters after ``span`` the span ``later`` begins, or None unless half overlaps."""
    return next((step for step in range(1, len(span) // 2 + 1) if later.startswith(span[step:])), None)


def is_shuffled(spans: Sequence[str]) -> bool:
    """Return whether a span's successor in the text is more often elsewhere in the list than next in it."""
    windows = {span[:-1] for span in spans}
    in_order = sum(span[1:] == later[:-1] for span, later in pairwise(spans))
    anywhere = sum(span[1:] in windows for span in spans[:-1])
    return anywhere > 2 * in_order


def passages_in_order(spans: Sequence[str]) -> list[str]:
    """Join each run of spans that advance by one character."""
    breaks = [row for row in range(1, len(spans)) if spans[row - 1][1:] != spans[row][:-1]]
    starts = [0, *breaks, len(spans)]
    # A passage is its first window, followed by the labels of all its windows.
    return [
        spans[first][:-1] + "".join(span[-1] for span in spans[first:end]) for first, end in pairwise(starts)
    ]


def passages_of_shuffled(spans: Sequence[str]) -> list[str]:
    """Join spans that share half of their text, wherever they are in the list."""
    half = (len(spans[0]) + 1) // 2
    by_start = defaultdict(list)
    for span in spans:
        by_start[span[:half]].append(span)

    def nearest(span: str) -> tuple[str, int]:
        """Return the span that continues ``span`` with the smallest shift, and that shift, or ("", 0)."""
        for step in range(1, len(span) - half + 1):
            for later in by_start.get(span[step : step + half], ()):
                if later.startswith(span[step:]):
                    return later, step
        return "", 0

    # Follow each chain of continuations. A span adds its last ``step`` characters, and is used only once.
    unused = {span: nearest(span) for span in spans}
    passages = []
    continuations = {later for later, _ in unused.values()}
    for first in sorted(unused, key=continuations.__contains__):  # The beginnings of passages come first.
        if first in unused:
            parts = [first]
            (span, step) = unused.pop(first)
            while span in unused:
                parts.append(span[-step:])
                span, step = unused.pop(span)
            passages.append("".join(parts))
    return passages
