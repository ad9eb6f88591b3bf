"""The server's momentum step, corrected for the delay with which error feedback delivers an update.

Momentum m averages the last 1 / (1 - beta) updates, and so lags behind them. A further delay removes what
little damping it has, and the model oscillates. A share of the step therefore follows the newest update u:

    step = (1 - share) m + share u / (1 - beta)

Both terms have the same size for a steady u, so the learning rate keeps its meaning. Their difference is
proportional to the last change of m, which makes the step an extrapolation. Nesterov's momentum is the case
share = 1 - beta. Ma, Yarats: Quasi-Hyperbolic Momentum and Adam for Deep Learning, ICLR 2019.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from torch import Tensor

_MOST_SHARE: Final = 0.5
"""A larger share leaves too little momentum."""
_MOST_GAIN: Final = 1.9
"""After many local steps, an update undoes the model's whole error. A server step of twice that overshoots
by more than the error was, and so diverges.
"""


def newest_share(lookahead: float, beta: float, *, nesterov: bool = False) -> float:
    """Return the share of a step that follows the newest update, to extrapolate ``lookahead`` rounds."""
    base_share = 1 - beta if nesterov else 0.0
    return max(base_share, min(base_share + lookahead * (1 - beta), _MOST_SHARE)) if beta else 0.0


def momentum_step(
    params: Tensor,
    update: Tensor,
    momentum: Tensor,
    *,
    lr: float,
    beta: float,
    lookahead: float,
    nesterov: bool = False,
) -> None:
    """Set ``momentum`` to beta * momentum + update, and move ``params`` along it. Both change in place.

    ``lookahead`` is the number of rounds by which the step extrapolates.
    """
    momentum.mul_(beta).add_(update)
    if lookahead and (share := newest_share(lookahead, beta, nesterov=nesterov)):
        params.add_(update, alpha=lr * share / (1 - beta)).add_(momentum, alpha=lr * (1 - share))
    elif nesterov:
        params.add_(update, alpha=lr).add_(momentum, alpha=lr * beta)
    else:
        params.add_(momentum, alpha=lr)


def lookahead_by_range(n: int, lookahead: float, undelayed: Sequence[slice]) -> Iterator[tuple[slice, float]]:
    """Divide n elements into ranges, each with its extrapolation: 0 in the ascending ``undelayed`` ones."""
    done = 0
    for place in undelayed:
        if place.start > done:
            yield slice(done, place.start), lookahead
        yield place, 0.0
        done = place.stop
    if done < n:
        yield slice(done, n), lookahead


def stable_lookahead(lr: float, beta: float, *, nesterov: bool = False) -> float:
    """Return the longest extrapolation, in rounds, that is stable on elements which arrive without any delay.

    Such are a bias under a low-rank codec, or an element that top-k selects in every round.
    """
    if not beta or lr <= 0:
        return 0.0
    # An update that alternates in sign makes a step of lr ((1 - share) / (1 + beta) + share / (1 - beta)).
    of_momentum = 1 / (1 + beta)
    of_newest = 1 / (1 - beta)
    share = (_MOST_GAIN / lr - of_momentum) / (of_newest - of_momentum)
    return max(0.0, share / (1 - beta) - nesterov)
