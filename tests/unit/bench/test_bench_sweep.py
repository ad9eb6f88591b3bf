"""``bench scaling case=sweep``: its points, the parts of a round, the prediction and the output."""

import csv
import json
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from hpc_fl.bench import run_benchmark
from hpc_fl.bench.scaling import sweep
from hpc_fl.bench.scaling.sweep import display, measurement, points
from hpc_fl.bench.scaling.sweep.curves import MEASURED, PREDICTED, SHARED_CORES
from hpc_fl.bench.scaling.sweep.results import SweepResults
from hpc_fl.cluster.prediction import probe, round_clock
from hpc_fl.cluster.prediction.machine import ASSUMED
from hpc_fl.cluster.prediction.round_clock import PARTS, RoundClock, divide_round
from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks
from hpc_fl.comm.transport import Persistent
from hpc_fl.compression import TopK
from hpc_fl.core.telemetry import spans
from hpc_fl.engine.report import canvas
from hpc_fl.errors import ConfigError

N = 1_000_000
LINKS = ASSUMED.model_copy(update={"places": 2})
DENSE = "codec=identity topology=none"
OWN_CODE = """
import numpy as np
from torch import nn

def data():
    x = np.random.default_rng(0).normal(size=(110, 7)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    return x[20:], y[20:], x[:20], y[:20]

def network():
    return nn.Sequential(nn.Linear(7, 101), nn.ReLU(), nn.Linear(101, 101), nn.ReLU(), nn.Linear(101, 2))
"""
OWN_PARAMETERS = 8 * 101 + 102 * 101 + 102 * 2
OWN_CONFIG = """
parties: 6
data: "swept:data"
model: "swept:network"
training: {epochs: 1, executor: loop}
"""


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(points, "available_cores", lambda: 2)
    Path("swept.py").write_text(OWN_CODE)
    Path("own.yaml").write_text(OWN_CONFIG)
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)  # A run sets those of its configuration.
    sys.modules.pop("swept", None)


@pytest.fixture
def jobs(monkeypatch):
    """Replace the jobs by nodes of 2 cores, on which a party takes 1 s, and an exchange between ranks too."""
    started = []

    def measure(point, config, *_):
        started.append((point, config))
        parts = config.parties * config.parallel.party_ranks / point.ranks, 0, int(point.ranks > 1), 0
        machine = {"hosts": 1, "device": "cpu", "hardware": "Z80", "links": LINKS.model_dump_json()}
        more = {"n": N, "bytes": 5, "encode": 0, "largest_party": 1 / config.parties, "learned": "nan"}
        more |= {"quickest": 0.8 * sum(parts), "slowest": 2 * sum(parts)}
        return dict(zip(PARTS, parts, strict=True)) | {"seconds": sum(parts)} | machine | more

    monkeypatch.setattr(sweep, "measure_point", measure)
    return started


@pytest.fixture
def curves(monkeypatch):
    """The curves of the last sweep, which is not drawn."""
    found = []
    monkeypatch.setattr(display, "draw", lambda drawn, *_: found.__setitem__(slice(None), drawn))
    return found


def run(words=""):
    run_benchmark("scaling", ["case=sweep", *words.split()], Path("records.json"))
    with Path("scaling.csv").open() as file:
        return list(csv.DictReader(file))


def test_the_plain_command_draws_both_scalings_of_eight_exchanges(jobs, monkeypatch, capsys):
    figures = {}
    monkeypatch.setattr(canvas, "save_figure", lambda figure, path: figures.update({path.name: figure}))
    rows = run()
    assert len({(row["scaling"], row["ranks"], row["codec"], row["topology"]) for row in rows}) == 32
    assert {(row["scaling"], float(row["speed_up"]), float(row["efficiency"])) for row in rows[1::2]} == {
        ("strong", 16 / 9, 8 / 9),
        ("weak", 4 / 3, 2 / 3),
    }
    assert {config.comm.threads for _, config in jobs} == {1}  # also in the jobs of one rank
    figure = figures["scaling.png"]
    exchanges = [
        f"{how}, {by}"
        for how, ratio in (("allreduce", 1), ("gossip (ring)", 5))
        for by in ("dense", "fourbit", f"top-k {ratio}%", "1-bit")
    ]
    legends = [[text.get_text() for text in legend.texts] for legend in figure.legends]
    assert legends == [[*exchanges, "measured", "predicted", "ideal"], list(PARTS)]
    for speed_up, efficiency, parts in (figure.axes[:3], figure.axes[3:]):
        drawn = {line.get_linestyle(): line.get_xydata() for line in speed_up.lines if len(line.get_xdata())}
        assert drawn["-"][:, 0].tolist() == [1, 2]
        assert drawn["--"][:4, 0].tolist() == [2, 4, 8, 16]
        assert drawn[":"][:, 0].tolist() == drawn[":"][:, 1].tolist()
        assert efficiency.lines[0].get_ydata()[0] == pytest.approx(50 * drawn["-"][1, 1])
        assert (
            sorted(bool(bar.get_hatch()) for bar in parts.containers[0] + parts.containers[1])
            == [False] * 4 + [True] * 4
        )
    assert "assumed link of 1 Gbit/s" in capsys.readouterr().out


def test_a_csv_file_is_drawn_again_elsewhere_with_its_hardware_and_ranges_but_no_advice(
    jobs, monkeypatch, capsys
):
    def drawn(name):
        axis = figures[name].axes[0]
        lines = [line.get_xydata().tolist() for line in axis.lines]
        return (
            figures[name].get_suptitle(),
            lines,
            [one.get_segments()[0].tolist() for one in axis.collections],
        )

    figures = {}
    monkeypatch.setattr(canvas, "save_figure", lambda figure, path: figures.update({path.name: figure}))
    run(f"{DENSE} scaling=weak own.yaml")
    assert "machine=FILE" in capsys.readouterr().out
    Path("own.yaml").unlink()
    monkeypatch.setenv("SLURM_JOB_ID", "another")
    run("measure=0 figure=again.svg")
    run("measure=0 predict=0 figure=measured.pdf")
    assert len(jobs) == 2
    caption, _, ranges = drawn("again.svg")
    assert drawn("again.svg") == drawn("scaling.pdf")
    assert "Z80" in caption
    assert "=" not in caption
    assert ranges[0] == [[1, 1.25], [1, 0.5]]
    assert "predict" not in figures["measured.pdf"].get_suptitle()
    for words, said in (("csv=none.csv", "no measurements"), ("ranks=4", "no effect with measure=0")):
        with pytest.raises(ConfigError, match=said):
            run(f"measure=0 {words}")


@pytest.mark.usefixtures("jobs")
def test_two_measured_jobs_are_drawn_as_their_round_times_and_three_as_curves(monkeypatch):
    figures = {}
    monkeypatch.setattr(canvas, "save_figure", lambda figure, path: figures.update({path.name: figure}))
    run(f"{DENSE} predict=0 figure=two.png")
    seconds = [[sum(bar.datavalues) for bar in axis.containers] for axis in figures["two.png"].axes]
    assert seconds == [[16, 9], [2, 3]]
    run(f"{DENSE} predict=0 scaling=weak ranks=1,2,4 figure=three.png")
    speed_up, _, parts = figures["three.png"].axes
    assert max(ranks for line in speed_up.lines for ranks in line.get_xdata()) == 4
    assert [text.get_text() for text in parts.texts] == [" 1 rank", " 4 ranks, shared cores"]


@pytest.mark.parametrize("option", ["plot", "figure"])
@pytest.mark.usefixtures("jobs")
def test_one_rank_gives_a_figure_under_either_option(option):
    run(f"{DENSE} scaling=weak ranks=1 {option}=a.svg")
    assert Path("a.svg").read_text().count('id="axes_') == 3


@pytest.mark.usefixtures("jobs")
def test_the_prediction_keeps_the_measured_work_and_adds_a_rings_time(curves):
    run(f"{DENSE} ranks=1,2,4 total=12")
    strong, weak = curves
    assert [one.source for one in weak.measured] == [MEASURED, MEASURED, SHARED_CORES]
    assert [(one.point.ranks, one.source) for one in weak.predicted] == [
        (ranks, PREDICTED) for ranks in (4, 8, 16, 32)
    ]
    for one in weak.predicted:
        ring = 2 * (1 - 2 / one.point.ranks) * 4 * N / 125e6  # between nodes of two ranks at 1 Gbit/s
        assert one.parts == pytest.approx((2, 0, ring, 0), abs=0.006)
    # Of 8 ranks, 4 have two of the 12 parties, and the others wait for them. More ranks would be idle.
    assert [(one.point.ranks, one.parts[0], one.parts[3]) for one in strong.predicted] == [
        (4, 3, 0),
        (8, 1.5, 0.5),
    ]


def test_a_machine_file_and_a_split_over_ranks_enter_the_prediction(jobs, curves):
    ASSUMED.with_link(0.1, 0).save(Path("slow.yaml"))
    run(f"{DENSE} scaling=weak parallel.party_ranks=2 machine=slow.yaml")
    assert [(point.ranks, config.parties) for point, config in jobs] == [(2, 2)]
    assert curves[0].predicted[0].parts[2] == pytest.approx(4 * N / 12.5e6, rel=0.01)


def test_a_run_outside_the_cost_model_is_measured_and_says_why_it_is_not_predicted(jobs, curves, capsys):
    run(f"{DENSE} scaling=weak strategy=ditto")
    assert (len(jobs), curves[0].predicted) == (2, [])
    assert "No prediction for allreduce, dense: " in capsys.readouterr().out


def test_configured_options_reach_the_exchanges_that_can_use_them(jobs, curves, capsys):
    codec = "exchange.codec=topk exchange.codec.ratio=0.05"
    run(f"own.yaml scaling=strong ranks=8 exchange.levels=2 exchange.topology=exponential {codec}")
    assert [curve.label for curve in curves] == [
        "allreduce, dense",
        "allreduce, fourbit, two levels",
        "allreduce, top-k 5%, two levels",
        "allreduce, 1-bit, two levels",
        *(f"gossip (exponential), {codec}" for codec in ("dense", "fourbit", "top-k 5%", "1-bit")),
    ]
    assert [config.exchange.levels for _, config in jobs] == [1, 2, 2, 2, 1, 1, 1, 1]
    assert "exchange.levels does not apply to: allreduce, dense; gossip" in capsys.readouterr().err


@pytest.mark.usefixtures("curves")
def test_default_ranks_end_with_the_parties_and_a_files_key_may_stay_unused(jobs, capsys):
    Path("own.yaml").write_text(OWN_CONFIG + "exchange: {codec: topk, levels: 2}")
    run(f"own.yaml scaling=strong total=1 {DENSE}")
    assert [(point.ranks, config.exchange.levels) for point, config in jobs] == [(1, 1)]
    assert "would leave ranks idle" in capsys.readouterr().err


@pytest.mark.usefixtures("curves")
def test_weak_scaling_keeps_the_samples_of_a_configured_party_on_a_slurm_jobs_tasks(jobs, monkeypatch):
    monkeypatch.setenv("SLURM_NTASKS", "6")
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "3")
    run(f"own.yaml scaling=weak {DENSE}")
    found = [(config.parties, config.partition.size, config.comm.threads) for _, config in jobs]
    assert found == [(2 * ranks, 90 // 6, 3) for ranks in (1, 2, 4, 6)]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("scaling=both", "scaling: got 'both'"),
        ("codec=zip", "none of these combinations"),
        ("link=fast", "got 'fast'"),
        ("scaling=weak total=8", "total: has no effect"),
        ("scaling=weak partition=dirichlet", "partition: has no effect"),
        ("scaling=strong total=8 parties=2", "parties: has no effect"),
        ("own.yaml params=100", "params: has no effect"),
        ("codec=topk exchange.codec=qsgd", "exchange.codec: has no effect"),
        ("topology=none exchange.topology=ring", "exchange.topology: has no effect"),
        ("evaluate.every=2", "evaluate.every: has no effect"),
        ("topology=ring exchange.levels=2", "can use exchange.levels"),
        ("exchange.level=2", "unknown key"),
        ("exchange.overlap=true", "mode is overlap"),
        ("parallel.party_ranks=2 ranks=2,3", "expected multiples"),
        ("own.yaml other.yaml", "only one configuration file"),
        ("figure=a.png plot=b.png", "only one of the two"),
        ("figure=a.docx", "figure: got a.docx"),
        ("figure=nowhere/a.png", "cannot be written"),
        ("csv=nowhere/a.csv", "cannot be written"),
        ("csv=own.yaml", "another table"),
    ],
)
def test_a_wrong_or_idle_option_is_refused_before_any_job(words, said, jobs):
    with pytest.raises(ConfigError, match=said):
        run(words)
    assert not jobs


@pytest.mark.usefixtures("curves")
def test_a_sweep_resumes_unless_the_settings_or_the_users_code_have_changed(jobs):
    words = f"own.yaml scaling=strong comm.threads=1 {DENSE}"
    run(f"{words} ranks=2")
    rows = run(f"{words} ranks=1,2")
    assert [point.ranks for point, _ in jobs] == [2, 1]
    assert [float(row["speed_up"]) for row in rows] == [1.5, 1]
    assert [one["ratio"] for one in json.loads(Path("records.json").read_text())[1:]] == [1, 4 / 3]
    run(f"{words} ranks=1 training.epochs=2")
    Path("swept.py").write_text(OWN_CODE.replace("101", "55"))
    assert len(run(f"{words} ranks=1")) == len(jobs) == 4


@pytest.mark.usefixtures("jobs", "curves")
def test_a_slow_spell_is_reported_and_another_turn_removes_it(monkeypatch, capsys):
    steady = sweep.measure_point
    seconds = iter([3, 2, 2, 5])
    monkeypatch.setattr(
        sweep,
        "measure_point",
        lambda *job: steady(*job) | dict.fromkeys(("seconds", "computing"), next(seconds)),
    )
    words = "scaling=weak ranks=1 topology=none codec=topk,onebit"
    run(words)
    assert "differed by up to 50%" in capsys.readouterr().out
    assert [(row["seconds"], row["turns"]) for row in run(f"{words} turns=2")] == [("2", "2")] * 2
    assert "differed" not in capsys.readouterr().out


def test_rows_of_another_commit_are_kept_whole_but_not_used():
    SweepResults(Path("x.csv")).add({"ranks": 2}, {"old": 1.5})
    header, row = Path("x.csv").read_text().splitlines()
    Path("x.csv").write_text(f"{header}\n2,{row.split(',')[1]},0000,1.5\n")
    table = SweepResults(Path("x.csv"))
    assert table.find({"ranks": 2}) is None
    table.add({"ranks": 2}, {"new": 3})
    assert Path("x.csv").read_text().splitlines()[1].endswith("0000,1.5,")


def test_kernels_inside_a_collective_count_as_encoding_and_only_the_transport_as_communicating(monkeypatch):
    now = [0]

    def spend(seconds):
        now[0] += seconds

    for module in (spans, round_clock):
        monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    inner = SimpleNamespace(
        dup=lambda: inner,
        isend=lambda: SimpleNamespace(wait=lambda: spend(1)),
        persistent=lambda: Persistent(lambda: spend(2), print),
    )
    clock = RoundClock()
    phases = spans.Spans()
    transport = clock.timed(inner).dup()
    clock.watch(phases, [])
    with phases("train"):
        transport.isend().wait()  # a pipeline's activations
    with phases("encode"):
        spend(10)
    with phases("communicate"):
        spend(100)
        transport.isend().wait()
        transport.persistent().run()
    assert clock.read() == (110, 3)

    phases.take()
    with phases("communicate"):
        background = threading.Thread(target=transport.persistent().run)
        background.start()
        background.join()
    assert clock.read() == (0, 2)


def test_the_probe_does_not_take_a_slow_link_for_slow_kernels(monkeypatch):
    now = threading.local()
    send = InProcessTransport.isend

    def slow_send(*arguments):
        now.seconds = getattr(now, "seconds", 0) + 1
        return send(*arguments)

    monkeypatch.setattr(InProcessTransport, "isend", slow_send)
    for module in (spans, round_clock, probe):
        monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: getattr(now, "seconds", 0)))
    found = run_ranks(
        2, lambda ranks: probe._slowdown_in_reduction(ranks, ASSUMED.world(2, 2), TopK(0.01)), 120
    )
    assert [one.value for one in found] == [1, 1]


def test_a_rank_that_arrives_or_finishes_early_waits():
    parts = divide_round(np.array([[10.0, 1, 2], [9, 1, 5]]))
    assert parts == {"computing": 5, "encoding": 1, "communicating": 2, "waiting": 2}


@pytest.fixture
def on_threads(monkeypatch, tmp_path_factory):
    def measure(point, config, rounds, accuracy, _):
        folder = tmp_path_factory.mktemp("point")
        return run_ranks(
            point.ranks, lambda ranks: measurement.measure(config, ranks, folder, rounds, accuracy), 120
        )[0]

    monkeypatch.setattr(sweep, "measure_point", measure)
    monkeypatch.setattr(measurement, "measure_links", lambda _: ASSUMED)


@pytest.mark.usefixtures("on_threads")
def test_every_exchange_of_a_users_model_runs_and_compression_sends_less(curves):
    rows = run("own.yaml scaling=weak ranks=3 rounds=3")
    assert {int(row["n"]) for row in rows} == {OWN_PARAMETERS}
    for dense, *compressed in (rows[:4], rows[4:]):
        assert all(float(row["bytes"]) < float(dense["bytes"]) / 5 for row in compressed)
    assert all(float(row[part]) > 0 for row in rows for part in PARTS)
    assert all(curve.predicted for curve in curves)


@pytest.mark.usefixtures("on_threads")
@pytest.mark.parametrize(("moves", "idle"), [("true", 0), ("false", 1)])
def test_the_prediction_follows_the_runs_placement(curves, moves, idle):
    cohort = "cohort.name=fixed cohort.rounds=[[0,2,4,6]]"  # On two ranks, these parties have one home.
    run(f"{DENSE} scaling=strong ranks=1 rounds=2 {cohort} comm.move_parties={moves}")
    computing, _, _, waiting = curves[0].predicted[0].parts
    busy = computing + min(float(curves[0].anchor.row["encode"]), curves[0].anchor.parts[1]) / 2
    assert waiting == pytest.approx(idle * busy)


@pytest.mark.usefixtures("on_threads")
def test_a_run_that_diverges_is_an_error_and_no_fast_round():
    with pytest.raises(ConfigError, match="diverged"):
        run(f"own.yaml {DENSE} ranks=1 training.optimizer.lr=1e30")


@pytest.mark.slow
@pytest.mark.usefixtures("mpi", "forked", "curves")
def test_a_model_that_is_split_over_ranks_is_measured_under_mpirun(capsys):
    split = "parallel.party_ranks=2 parallel.microbatches=1"
    [row] = run(f"own.yaml scaling=strong codec=onebit topology=none ranks=4 rounds=2 accuracy=1 {split}")
    assert (int(row["n"]), float(row["learned"]) > 0) == (OWN_PARAMETERS, True)
    assert "to the accuracy" in capsys.readouterr().out
    assert not list(Path().glob(".scaling-*"))


@pytest.mark.slow
@pytest.mark.usefixtures("mpi", "forked")
def test_a_model_that_the_ranks_cannot_load_gets_one_line_of_error():
    with pytest.raises(ConfigError, match=r"^model.name: 'absent:network' cannot be loaded.*$"):
        run(f"own.yaml model=absent:network {DENSE} scaling=strong ranks=2")


@pytest.mark.usefixtures("jobs", "curves")
def test_further_turns_measure_the_exchanges_of_one_size_next_to_each_other(monkeypatch):
    measure = sweep.measure_point
    order = []
    monkeypatch.setattr(sweep, "measure_point", lambda *job: order.append(job[0].ranks) or measure(*job))
    run("scaling=weak ranks=1,2 topology=none codec=topk,onebit turns=2")
    assert order == [1, 2, 1, 2, 1, 1, 2, 2]
