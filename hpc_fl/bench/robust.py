"""``hpc-fl bench robust``: how well the digits are learned where 3 of 10 parties lie, by rule and by lie."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any, Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.accuracy import Found, Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.telemetry.track import track

PARTIES: Final = 10
LIARS: Final = 3
_NEAR: Final = 3.0
"""Points of accuracy that the best rule may lose."""
LIES: Final = ("sign_flip", "gaussian", "label_flip", "a_little", "inner_product", "nan")
RULES: Final[Mapping[str, str]] = {
    "mean": "mean",
    "median": "median",
    "trimmed_mean": "{name: trimmed_mean, trim: 0.3}",
    "geometric_median": "geometric_median",
    "krum": f"{{name: krum, attackers: {LIARS}}}",
    "multi_krum": f"{{name: multi_krum, attackers: {LIARS}}}",
    "norm_bound": "norm_bound",
    "centred_clipping": "centred_clipping",
}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("robust", options)
    runs = Runs(DIGITS, got.number("rounds"), 1, got.numbers("seeds", 0))
    rules, lies = got.names("rule", RULES) or tuple(RULES), got.names("lie", dict.fromkeys(LIES))
    alphas = [float(alpha) for alpha in got["alpha"].split(",")]
    clean = {alpha: _trained(runs, alpha, "mean") for alpha in alphas}
    cases = {f"{lie}, Dirichlet({alpha:g})": (alpha, lie) for alpha in alphas for lie in lies or LIES}
    for alpha, lie in track(cases):
        yield _records(runs, alpha, lie, rules, clean[alpha])


def _trained(runs: Runs, alpha: float, rule: str, lie: str | None = None) -> list[dict[str, Any]]:
    attack = f"{{attack: {{name: {lie}, parties: {LIARS}}}}}" if lie else "null"
    return runs.each(
        f"simulate={attack}", f"exchange.aggregator={RULES[rule]}",
        f"partition={{name: dirichlet, alpha: {alpha}}}", f"parties={PARTIES}",
        "exchange.collective=allgather",
        "strategy.weighting=equal", "model.dropout=0",
        "training={executor: vmap, epochs: 2, batch_size: 16, optimizer: {lr: 0.1}}",
        f"evaluate.every={runs.rounds}", "checkpoint.every=null", "max_failed_rounds=null",
    )  # fmt: skip


def _records(runs: Runs, alpha: float, lie: str, rules: Sequence[str], clean: Found) -> list[Record]:
    """All rules against one lie; the best is to come near to what is learned where nobody lies."""
    found = {rule: _trained(runs, alpha, rule, lie) for rule in rules}
    best = max(found, key=lambda rule: fmean(one["accuracy"] for one in found[rule]))
    return [
        runs.compared(
            f"{lie}, Dirichlet({alpha:g}): {rule}",
            some,
            ("nobody lies", clean),
            _NEAR if rule == best else None,
        )
        for rule, some in found.items()
    ]
