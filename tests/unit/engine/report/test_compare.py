"""`hpc-fl compare`: which runs are one row, what a row says, and when the exit code is 1."""

import csv
import io
import json
import re
import shlex
from collections.abc import Sequence
from html import escape
from itertools import permutations, product
from pathlib import Path

import numpy as np
import pytest
from laws.training_laws import config
from markdown_it import MarkdownIt
from rich.console import Console
from typer.testing import CliRunner

from hpc_fl.checkpoint.migrations import FORMAT
from hpc_fl.cli import app
from hpc_fl.config import dump_config, make_config
from hpc_fl.data import from_arrays
from hpc_fl.engine.report import write_report
from hpc_fl.engine.report.comparison import Requirement, baseline_requirement, table
from hpc_fl.engine.report.comparison_plot import draw
from hpc_fl.engine.report.groups import COMMON_NAMES, RunGroup, read_groups
from hpc_fl.engine.report.table_files import write_summary
from hpc_fl.engine.session import train
from hpc_fl.errors import ConfigError


def leave_run(folder: Path, accuracies: Sequence[float], **settings: object) -> Path:
    """What a run leaves that had these accuracies: a second and 100 bytes a round on each of 2 ranks."""
    folder.mkdir(parents=True)
    text = dump_config(make_config({"name": folder.name, **settings}))
    (folder / "config.yaml").write_text(f"format: {FORMAT}\n{text}")
    lines = [
        {
            "round": n,
            "elapsed": float(n),
            "world_size": 2,
            "accuracy": a,
            "bytes_sent": {"allreduce": [100, 100]},
        }
        for n, a in enumerate(accuracies, 1)
    ]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return folder


@pytest.fixture
def sweep(tmp_path: Path) -> Path:
    """Two codecs, two seeds each; threads as hpc_fl may choose them."""
    for codec, seed, last in (("identity", 0, 0.9), ("identity", 1, 0.8), ("topk", 0, 0.7), ("topk", 1, 0.5)):
        settings = {"seed": seed, "exchange": {"codec": codec}, "comm": {"threads": seed + 1}}
        leave_run(tmp_path / "sweep" / f"{codec}-{seed}", (0.2, last), **settings)
    (tmp_path / "sweep" / "logs").mkdir()
    return tmp_path / "sweep"


@pytest.mark.slow
def test_runs_that_differ_by_their_seed_are_one_group_in_any_order(sweep: Path) -> None:
    runs = [path for path in sweep.iterdir() if path.name != "logs"]
    for order in permutations(runs):
        groups = read_groups(order)
        found = {group.name: sorted(group.values("accuracy")) for group in groups}
        assert found == {"exchange.codec=identity (dense)": [0.8, 0.9], "exchange.codec=topk": [0.5, 0.7]}
    assert [group.mixed for group in groups] == [["comm.threads"]] * 2
    assert len(read_groups([sweep], ["comm.threads"])) == 4


def test_a_codec_that_had_nothing_to_encode_is_labelled_so(tmp_path: Path) -> None:
    """On one rank sums do not travel: a row of this codec's name would say that it costs no accuracy."""
    rest = {"rounds": 1, "model": "logistic", "training": {"executor": "loop"}}
    for codec in ("identity", "onebit", "signsgd"):
        train(config(exchange={"codec": codec}, **rest), run_dir=tmp_path / codec)
    assert [group.name for group in read_groups([tmp_path])] == [
        "exchange.codec=identity (dense)",
        "exchange.codec=onebit (encodes nothing on one rank)",
        "exchange.codec=signsgd",
    ]


def test_only_what_differs_is_named(tmp_path: Path) -> None:
    one = leave_run(tmp_path / "a", [0.5], cohort={"name": "uniform", "size": 2})
    two = leave_run(tmp_path / "b", [0.5], cohort={"name": "uniform", "size": 3})
    assert [group.settings for group in read_groups([one, two])] == [
        {"cohort.size": "2"},
        {"cohort.size": "3"},
    ]
    assert [group.settings for group in read_groups([one])] == [{}]


def test_the_csv_file_has_a_row_for_each_run(sweep: Path, tmp_path: Path) -> None:
    file = tmp_path / "all.csv"
    done = CliRunner().invoke(app, ["compare", str(sweep), "--to", "0.8", "--csv", str(file)])
    assert done.exit_code == 0, done.output
    with file.open() as lines:
        rows = {Path(row["run"]).name: row for row in csv.DictReader(lines)}
    assert {name: row["seconds_to"] for name, row in rows.items()} == {
        "identity-0": "2.0", "identity-1": "2.0", "topk-0": "", "topk-1": ""
    }  # fmt: skip
    assert {float(row["bytes"]) for row in rows.values()} == {400.0}


def test_the_cost_to_a_target_has_a_mean_and_a_spread_over_the_seeds_that_reach_it(tmp_path):
    for seed, accuracies in enumerate([(0.9, 0.9, 0.9), (0.1, 0.2, 0.9), (0.1, 0.2, 0.3)]):
        leave_run(tmp_path / str(seed), accuracies, seed=seed)
    output = CliRunner().invoke(app, ["compare", str(tmp_path), "--to", "0.8"]).output
    assert all(text in output for text in ("2 ± 1.4 rounds", "400 B ± 283 B", "(2 of 3)")), output


def test_an_unfinished_run_is_not_averaged_with_finished_ones(sweep: Path, tmp_path: Path) -> None:
    killed = leave_run(sweep / "identity-2", (0.1,), seed=2, comm={"threads": 1})
    (killed / "events.jsonl").write_text('{"event": "RunStarted", "rounds": 30}\n')
    groups = read_groups([sweep])
    found = {group.settings["rounds"]: group.values("accuracy") for group in groups if len(group.runs) != 2}
    assert found == {"1 of 30": [0.1]}
    file = tmp_path / "all.csv"
    done = CliRunner().invoke(app, ["compare", str(sweep), "--csv", str(file)])
    assert f"not finished: {killed}, round 1, in progress, or killed" in done.output
    with file.open() as lines:
        rows = {Path(row["run"]).name: (row["rounds"], row["rounds_done"]) for row in csv.DictReader(lines)}
    assert (rows["identity-0"], rows["identity-2"]) == (("30", "2.0"), ("1 of 30", "1.0"))
    assert CliRunner().invoke(app, ["compare", str(sweep), "--require", "accuracy>=0"]).exit_code == 1


def test_a_run_that_lost_ranks_is_grouped_by_its_initial_rank_count(sweep: Path) -> None:
    metrics = sweep / "topk-0" / "metrics.jsonl"
    first, last = map(json.loads, metrics.read_text().splitlines())
    metrics.write_text(f"{json.dumps(first)}\n{json.dumps(last | {'world_size': 1})}\n")
    assert len(read_groups([sweep])) == 2


def test_a_table_without_room_keeps_its_words_whole(tmp_path: Path) -> None:
    several = [
        leave_run(
            tmp_path / name, [0.5], exchange={"codec": name}, parties=size, max_failed_rounds=size,
            training={"batch_size": size, "epochs": size, "clip_norm": size},
        )
        for name, size in (("identity", 1000), ("onebit", 2000))
    ]  # fmt: skip
    (several[1] / "metrics.jsonl").write_text('{"round": 1, "elapsed": 1.0, "loss": 0.25}\n')
    for width in (80, 200):
        console = Console(width=width, record=True, file=io.StringIO())
        console.print(table(read_groups(several), None, console))
        words = console.export_text().split()
        assert {"1000", "2000"} <= {word.rpartition("=")[2] for word in words}
        assert {"0.5000", "0.2500"} <= set(words)


@pytest.mark.parametrize(
    ("options", "code"),
    [
        (["--require", "accuracy>=0.6"], 0),
        (["--require", "accuracy >= 0.61"], 1),
        (["--require", "seconds<=2", "--require", "bytes<400"], 1),
        (["--baseline", "identity-1", "--tolerance", "0.21"], 0),
        (["--baseline", "identity-0"], 1),
    ],
)
def test_the_exit_code_says_whether_rows_meet_what_is_required(
    options: list[str], code: int, sweep: Path
) -> None:
    options = [str(sweep / word) if (sweep / word).is_dir() else word for word in options]
    assert CliRunner().invoke(app, ["compare", str(sweep), *options]).exit_code == code


def test_a_missing_score_fails_every_requirement(tmp_path: Path) -> None:
    run = leave_run(tmp_path / "a", [float("nan")])
    (run / "metrics.jsonl").write_text('{"round": 1, "elapsed": 1.0, "loss": 0.5}\n')
    groups = read_groups([run])
    assert list(Requirement.parse("accuracy<1").failures(groups))
    assert not list(Requirement.parse("loss<=0.5").failures(groups))
    with pytest.raises(ConfigError, match="--baseline"):
        baseline_requirement(groups, 0.1)


@pytest.mark.parametrize(
    ("scores", "requirement", "code"),
    [
        ({"metrics": {"auroc": 0.5}}, "auroc>=0.1", 0),
        ({"metrics": {"auroc": 0.5}}, "auroc>=0.6", 1),
        ({"metrics": {"auroc": 0.5}, "auroc": 0.05}, "auroc>=0.1", 1),
        ({"metrics": {"auroc": 0.5}, "auroc": None}, "auroc>=0.1", 1),
        ({"metrics": {"wer": 0.25}}, "wer<=0.3", 0),
    ],
)
def test_a_requirement_finds_a_users_metric_unless_a_built_in_score_has_its_name(
    tmp_path, scores, requirement, code
):
    run = leave_run(tmp_path / "a", [], rounds=1)
    (run / "metrics.jsonl").write_text(json.dumps({"round": 1, "elapsed": 1.0, "loss": 0.5} | scores) + "\n")
    assert CliRunner().invoke(app, ["compare", str(run), "--require", requirement]).exit_code == code


@pytest.mark.parametrize("text", ["accuracy", "accuracy>=", "accuracy>=high", "speed>1", "accuracy=1", ""])
def test_a_requirement_that_cannot_be_read_is_named(text: str) -> None:
    with pytest.raises(ConfigError, match=r"--require: got '.*', expected"):
        Requirement.parse(text)


def test_folders_without_runs_are_refused(sweep: Path, tmp_path: Path) -> None:
    for folder, reason in ((sweep / "logs", "holds no run"), (tmp_path / "none", "there is none")):
        with pytest.raises(ConfigError, match=reason):
            read_groups([folder])
    (sweep / "topk-0" / "config.yaml").write_text("{")
    with pytest.raises(ConfigError, match=r"topk-0: its config\.yaml"):
        read_groups([sweep])


def test_a_run_that_has_no_round_yet_is_named_and_meets_nothing(sweep: Path) -> None:
    leave_run(sweep / "late", [], seed=9)
    done = CliRunner().invoke(app, ["compare", str(sweep)])
    assert (done.exit_code, "late has not finished a round" in done.output) == (0, True)
    assert CliRunner().invoke(app, ["compare", str(sweep), "--require", "accuracy>=0"]).exit_code == 1


def test_a_picture_is_drawn_and_another_suffix_refused(sweep: Path, tmp_path: Path) -> None:
    groups = read_groups([sweep])
    draw(groups, tmp_path / "x.svg")
    assert ">topk<" in (tmp_path / "x.svg").read_text()
    with pytest.raises(ConfigError, match="cannot be written"):
        draw(groups, tmp_path / "x.docx")


@pytest.fixture
def figures(monkeypatch):
    """The figures that would be saved."""
    saved = []
    monkeypatch.setattr("hpc_fl.engine.report.canvas.save_figure", lambda figure, _: saved.append(figure))
    return saved


@pytest.mark.parametrize(("rounds", "scale"), [(1, "linear"), (10, "linear"), (11, "log"), (300, "log")])
def test_the_axis_of_bytes_is_logarithmic_if_runs_differ_over_tenfold(tmp_path, figures, rounds, scale):
    leave_run(tmp_path / "long", [0.5] * rounds)
    leave_run(tmp_path / "short", [0.5], exchange={"codec": "onebit"})
    draw(read_groups([tmp_path]), tmp_path / "plot.png")
    assert [axis.get_xscale() for axis in figures[0].axes] == ["linear", scale, "linear"]


def test_a_run_that_sent_nothing_keeps_the_axis_of_bytes_linear(tmp_path, figures):
    leave_run(tmp_path / "sends", [0.5] * 20)
    records = leave_run(tmp_path / "silent", [0.5], exchange={"codec": "onebit"}) / "metrics.jsonl"
    records.write_text(records.read_text().replace("100", "0"))
    draw(read_groups([tmp_path]), tmp_path / "plot.png")
    assert figures[0].axes[1].get_xscale() == "linear"


def test_the_table_names_the_runs_and_their_exchange(tmp_path):
    leave_run(tmp_path / "first", (0.5,))
    leave_run(tmp_path / "second", (0.5,), exchange={"topology": "ring", "codec": "bf16"})
    lines = CliRunner().invoke(app, ["compare", str(tmp_path)]).output.splitlines()
    rows = [line.split()[:3] for line in lines if "0.5000" in line]
    assert rows == [["first", "dense", "allreduce"], ["second", "bf16", "ring"]], lines
    assert "dense is exchange.codec=identity, and allreduce is exchange.topology=null" in lines


@pytest.mark.parametrize(("key", "label"), [("loss", "test loss"), ("train_loss", "train loss")])
def test_runs_without_an_accuracy_are_drawn_by_their_loss(tmp_path, figures, key, label):
    records = leave_run(tmp_path / "a", (0.5, 0.25)) / "metrics.jsonl"
    records.write_text(records.read_text().replace("accuracy", key))
    draw(read_groups([tmp_path]), tmp_path / "plot.png")
    axis = figures[0].axes[0]
    assert (axis.get_ylabel(), list(axis.lines[0].get_ydata())) == (label, [0.5, 0.25])


def test_runs_without_any_score_cannot_be_drawn(tmp_path):
    (leave_run(tmp_path / "a", []) / "metrics.jsonl").write_text('{"round": 1, "elapsed": 1.0}\n')
    with pytest.raises(ConfigError, match="no accuracy or loss"):
        draw(read_groups([tmp_path]), tmp_path / "plot.png")


def study(folder: Path, seeds: int = 1, **more: object) -> list[RunGroup]:
    """The groups of {allreduce, gossip} x three codecs, with ``more`` settings under gossip."""
    for topology, codec, seed in product(
        (None, "exponential"), ("identity", "qtopk", "onebit"), range(seeds)
    ):
        settings = {"exchange": {"topology": topology, "codec": codec}, **(more if topology else {})}
        name = f"exchange.topology-{topology}-exchange.codec-{codec}-{seed}"
        leave_run(folder / name, (0.4 + seed / 5, 0.9 - seed / 10), seed=seed, **settings)
    return read_groups([folder])


def test_a_codec_has_one_colour_and_gossip_has_dashes(tmp_path, figures):
    groups = study(tmp_path)
    draw(groups, tmp_path / "plot.png")
    lines = figures[0].axes[0].lines
    colours = set()
    for group, line in zip(groups, lines, strict=True):
        assert line.get_linestyle() == ("-" if group.shown("exchange.topology") == "null" else "--")
        colours.add((group.shown("exchange.codec"), line.get_color()))
    assert len(colours) == len({line.get_color() for line in lines}) == 3


def test_runs_of_one_codec_and_topology_differ_in_colour(tmp_path, figures):
    for strategy in ("fedavg", "scaffold"):
        leave_run(tmp_path / strategy, [0.5], strategy=strategy)
    draw(read_groups([tmp_path]), tmp_path / "plot.png")
    assert len({line.get_color() for line in figures[0].axes[0].lines}) == 2


MANY = {
    "parties": 16, "partition": "shuffle", "model": "transformer", "rounds": 2, "deterministic": False,
    "training": {"batch_size": 7, "epochs": 3, "clip_norm": 2.5, "optimizer": {"lr": 1e-5}},
}  # fmt: skip


@pytest.mark.parametrize(("seeds", "more"), [(1, {}), (2, {}), (2, MANY)], ids=["plain", "seeds", "many"])
def test_80_columns_hold_each_key_that_differs_and_break_no_word(tmp_path, seeds, more):
    groups = study(tmp_path, seeds, **more)
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(table(groups, 0.5, console))
    text = console.export_text()
    settings = {setting for group in groups for setting in group.settings.items()}
    words = {word for key, _ in settings for word in key.replace(".", ". ").split()}
    words |= {COMMON_NAMES.get((key, value), value) for key, value in settings}
    assert words | {"accuracy", "training", "time"} <= set(text.split()), text
    assert "…" not in text
    assert more or re.search(r"^ qtopk +exponential ", text, re.MULTILINE), text


@pytest.mark.parametrize("more", [{}, MANY], ids=["plain", "many"])
def test_the_legend_stays_inside_the_plot(tmp_path, more):
    from matplotlib.image import imread

    draw(study(tmp_path / "runs", **more), tmp_path / "plot.png")
    ink = imread(tmp_path / "plot.png")[:, :, :3].min(axis=2) < 0.6
    assert not ink[:, [0, 1, -2, -1]].any()


@pytest.mark.parametrize(
    "settings",
    [
        {"exchange": {"topology": "ring", "codec": "qtopk"}, "deterministic": False},
        {"exchange": {"transforms": [{"name": "clip", "norm": 2.0}]}},
        {"exchange": {"secure": {}}},
        {"stop": {"accuracy": 0.9}, "training": {"optimizer": {"lr": 1e-5}}},
    ],
    ids=["topology", "list", "section", "numbers"],
)
def test_a_groups_name_can_be_typed_and_gives_its_configuration(tmp_path, settings):
    for name, tree in (("a", {}), ("b", settings)):
        leave_run(tmp_path / name, [0.5], **tree)
    for group, tree in zip(read_groups([tmp_path]), ({}, settings), strict=True):
        typed = shlex.split(group.name.removesuffix(" (dense allreduce)"))
        assert make_config({}, typed) == make_config(tree)


def test_seeds_of_a_data_set_from_python_share_a_row_although_their_parties_differ(tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(200, 5)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    for seed, samples in ((0, 200), (1, 200), (2, 150)):
        data = from_arrays("mine", x[:samples], y[:samples], x, y)
        train(config(seed=seed, rounds=1), dataset=data, run_dir=tmp_path / str(seed))
    assert [len(group.runs) for group in read_groups(sorted(tmp_path.iterdir()))] == [2, 1]


def add_to_records(run: Path, **entries: object) -> None:
    records = [json.loads(line) | entries for line in (run / "metrics.jsonl").read_text().splitlines()]
    (run / "metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def compare(folder: Path, **files: str) -> str:
    """Compare the runs in ``folder / "sweep"``, write the files of these options, and return the output."""
    options = [f"--{option}={folder / name}" for option, names in files.items() for name in names.split()]
    done = CliRunner().invoke(app, ["compare", str(folder / "sweep"), *options], env={"COLUMNS": "300"})
    assert done.exit_code == 0, done.output
    return done.output


def rows_of(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as lines:
        return list(csv.DictReader(lines))


def test_the_summary_has_the_mean_and_the_sample_standard_deviation_in_each_format(sweep, tmp_path):
    for run, loss in (("identity-0", -1.0), ("identity-1", -3.0)):
        add_to_records(sweep / run, loss=loss)
    compare(tmp_path, summary="table.csv table.md table.tex")
    dense, top_k = rows_of(tmp_path / "table.csv")
    assert (dense["seeds"], dense["loss_mean"], top_k["loss_mean"]) == ("2", "-2.0", "")
    assert float(top_k["accuracy_std"]) == pytest.approx(np.std([0.7, 0.5], ddof=1))
    assert "| dense | 2 | 0.8500 ± 0.0707 | -2.0000 ± 1.4142 |" in (tmp_path / "table.md").read_text()
    latex = (tmp_path / "table.tex").read_text()
    assert r"dense & 2 & 0.8500 $\pm$ 0.0707 & -2.0000 $\pm$ 1.4142 &" in latex
    assert "sample standard deviation over the seeds" in latex


@pytest.mark.usefixtures("sweep")
def test_the_curves_have_each_round_of_each_run(tmp_path):
    compare(tmp_path, curves="curves.csv")
    rows = rows_of(tmp_path / "curves.csv")
    keys = "exchange.codec", "seed", "round", "training_bytes", "accuracy"
    assert len(rows) == 8
    assert [rows[-1][key] for key in keys] == ["topk", "1", "2", "400", "0.5"]


@pytest.mark.parametrize(
    ("options", "text"),
    [(["--summary=a.docx"], ".md or .tex"), (["--summary=a.csv", "--curves=a.csv"], "its own file")],
)
def test_a_file_of_no_known_format_or_for_two_tables_is_refused(sweep, monkeypatch, options, text):
    monkeypatch.chdir(sweep)
    done = CliRunner().invoke(app, ["compare", ".", *options])
    assert text in done.output + str(done.exception)
    assert not list(sweep.glob("a.*"))


def test_a_users_text_stays_text_in_every_file(tmp_path):
    targets = "=SUM(A1)", "_paid_$_over_$100", r"[a|b] & 5% *#1* \x{y}"
    for number, target in enumerate(targets):
        data = {"name": "files", "train": "t.csv", "target": target}
        add_to_records(leave_run(tmp_path / "sweep" / str(number), [0.5], data=data), metrics={"a|b": -1.0})
    compare(tmp_path, summary="s.csv s.md s.tex", csv="runs.csv", curves="curves.csv", output="plot.svg")

    for name in ("s.csv", "runs.csv", "curves.csv"):
        rows = rows_of(tmp_path / name)
        assert [row["data.target"] for row in rows] == ["'=SUM(A1)", *targets[1:]]
        assert "-1.0" in rows[0].values()
    page = MarkdownIt().enable("table").render((tmp_path / "s.md").read_text())
    assert all(f"<td>{escape(target)}</td>" in page for target in targets)
    assert ">metrics/a|b</th>" in page
    latex = (tmp_path / "s.tex").read_text()
    assert r"\_paid\_\$\_over\_\$100 &" in latex
    assert r"{[}a\textbar{}b] \& 5\% {*}\#1{*} \textbackslash{}x\{y\} &" in latex
    assert all(f"{escape(target)}</text>" in (tmp_path / "plot.svg").read_text() for target in targets)


def test_a_sampled_score_is_marked_wherever_it_appears(sweep, tmp_path):
    spread = {"min": 0.25, "mean": 0.25, "max": 0.25, "std": 0.0}
    for run in ("identity-0", "identity-1", "topk-0", "topk-1"):
        add_to_records(sweep / run, loss=1.0, model_accuracy=spread)
    add_to_records(sweep / "topk-1", sampled=["model_accuracy"])
    output = compare(tmp_path, summary="s.csv s.md", csv="runs.csv", curves="curves.csv")
    for text in (output, (tmp_path / "s.md").read_text()):
        assert (text.count("0.2500"), text.count("~0.2500")) == (2, 1)
        assert "from a sample" in text
    for name, exact, sampled in (("s.csv", 1, 1), ("runs.csv", 3, 1), ("curves.csv", 6, 2)):
        marks = [row["sampled"] for row in rows_of(tmp_path / name)]
        assert marks == [""] * exact + ["model_accuracy"] * sampled
    page = write_report(sweep / "topk-1").read_text()
    assert "~0.2500" in page
    assert "own models, sampled" in page


def test_the_table_shows_the_gossip_method_that_auto_chose_with_its_momentum(tmp_path):
    rest = {"rounds": 1, "model": "logistic", "training": {"executor": "loop"}}
    for codec in ("identity", "topk"):
        train(
            config(exchange={"codec": codec, "topology": "ring"}, **rest), run_dir=tmp_path / "sweep" / codec
        )
    compare(tmp_path, summary="s.csv")
    dense, top_k = (row["auto:exchange.gossip.method"] for row in rows_of(tmp_path / "s.csv"))
    assert dense == "dense"
    assert re.fullmatch(r"lookahead\w*, momentum 0\.9", top_k)
    assert read_groups([tmp_path / "sweep" / "topk"])[0].resolved == {}


def test_the_runs_that_have_warned_are_named(sweep, tmp_path):
    (sweep / "topk-1" / "events.jsonl").write_text('{"event": "Notice", "text": "warning: too sparse"}\n')
    output = compare(tmp_path, csv="runs.csv")
    assert f"warning: too sparse\n  in {sweep / 'topk-1'}\n" in output
    assert "1 of 2" in output
    assert [row["warnings"] for row in rows_of(tmp_path / "runs.csv")] == ["0", "0", "0", "1"]


def test_legends_are_short_and_a_line_has_one_marker(tmp_path, figures):
    for topology, codec in product((None, "ring"), ("identity", "fourbit")):
        rate = {"optimizer": {"lr": 0.5 if topology else 0.1}}
        exchange = {"topology": topology, "codec": codec}
        leave_run(tmp_path / f"{topology}-{codec}", [0.5] * 9, exchange=exchange, training=rate)
    draw(read_groups([tmp_path]), tmp_path / "plot.png")
    labels = {text.get_text() for text in figures[0].legends[0].get_texts()}
    assert {"ring, fourbit, lr=0.5", "allreduce, dense, lr=0.1"} < labels
    assert all(line.get_markevery() == [-1] for line in figures[0].axes[0].lines)


def test_latex_gets_commands_for_greek_letters_and_a_warning_for_unknown_ones(tmp_path, caplog):
    run = leave_run(tmp_path / "sweep" / "0", [0.5])
    add_to_records(run, metrics={"Δ loss≥0.9 é R²": 1.0})
    write_summary(read_groups([run]), None, tmp_path / "s.tex")
    assert r"$\Delta$ loss$\geq$0.9 é R²" in (tmp_path / "s.tex").read_text()
    assert "pdflatex" not in caplog.text
    add_to_records(run, metrics={"损失": 1.0})
    write_summary(read_groups([run]), None, tmp_path / "s.tex")
    assert re.search("损.* pdflatex may not know", caplog.text)
