"""``benchmarks.robust``: accuracy on the digits with 3 Byzantine parties of 10, by rule and by attack."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any, Final

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import RunResults, Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.track import track

PARTIES: Final = 10
ATTACKERS: Final = 3
_MARGIN: Final = 3.0
"""The percentage points of accuracy that the best rule may lose."""
ATTACKS: Final = ("sign_flip", "gaussian", "label_flip", "a_little", "inner_product", "nan")
RULES: Final[Mapping[str, str]] = {
    "mean": "mean",
    "median": "median",
    "trimmed_mean": "{name: trimmed_mean, trim: 0.3}",
    "geometric_median": "geometric_median",
    "krum": f"{{name: krum, attackers: {ATTACKERS}}}",
    "multi_krum": f"{{name: multi_krum, attackers: {ATTACKERS}}}",
    "norm_bound": "norm_bound",
    "centred_clipping": "centred_clipping",
}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the accuracy of every aggregation rule, for each attack and each Dirichlet alpha."""
    opts = BenchmarkOptions("robust", options)
    runs = Runs(DIGITS, opts.number("rounds"), ranks=1, seeds=opts.numbers("seeds", 0))
    rules = opts.names("rule", RULES) or tuple(RULES)
    attacks = opts.names("lie", dict.fromkeys(ATTACKS))
    alphas = [float(alpha) for alpha in opts["alpha"].split(",")]

    clean = {alpha: _trained(runs, alpha, "mean") for alpha in alphas}
    cases = {
        f"{attack}, Dirichlet({alpha:g})": (alpha, attack)
        for alpha in alphas
        for attack in attacks or ATTACKS
    }
    for alpha, attack in track(cases):
        yield _records(runs, alpha, attack, rules, clean[alpha])


def _trained(runs: Runs, alpha: float, rule: str, attack: str | None = None) -> list[dict[str, Any]]:
    simulate = f"{{attack: {{name: {attack}, parties: {ATTACKERS}}}}}" if attack else "null"
    return runs.each(
        f"simulate={simulate}", f"exchange.aggregator={RULES[rule]}",
        f"partition={{name: dirichlet, alpha: {alpha}}}", f"parties={PARTIES}",
        "exchange.collective=allgather",
        "strategy.weighting=equal", "model.dropout=0",
        "training={executor: vmap, epochs: 2, batch_size: 16, optimizer: {lr: 0.1}}",
        f"evaluate.every={runs.rounds}", "checkpoint.every=null", "max_failed_rounds=null",
    )  # fmt: skip


def _records(runs: Runs, alpha: float, attack: str, rules: Sequence[str], clean: RunResults) -> list[Record]:
    """Compare every rule under one attack with the attack-free runs. Only the best rule has a target."""
    results = {rule: _trained(runs, alpha, rule, attack) for rule in rules}
    best = max(results, key=lambda rule: fmean(result["accuracy"] for result in results[rule]))
    return [
        runs.compared(
            f"{attack}, Dirichlet({alpha:g}): {rule}",
            rule_results,
            ("no attack", clean),
            _MARGIN if rule == best else None,
        )
        for rule, rule_results in results.items()
    ]
