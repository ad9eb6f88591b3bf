"""Whole jobs with Horovod as the transport: transport properties, equality with MPI runs, and shutdown."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from textwrap import dedent

import pytest
from support.grids import full_only
from support.jobs import ROOT, assert_tests_pass, mpirun, run
from system.small_run import SMALL

from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import EXIT_CONFIG

QUICK = [*SMALL, "rounds=2"]

pytestmark = pytest.mark.usefixtures("mpi", "forked")


def run_ranks(ranks: int, folder: Path, body: str) -> tuple[int, str]:
    """Run `body` on each rank."""
    script = folder / "rank.py"
    script.write_text(dedent(body))
    launcher = (
        "import sys; from hpc_fl.comm.launch.mpirun import launch; "
        "sys.exit(launch({}, [sys.executable, {!r}]))"
    )
    return run([sys.executable, "-c", launcher.format(ranks, str(script))])


@pytest.mark.parametrize("ranks", [3, *full_only(1, 2, 4)])
@pytest.mark.horovod
def test_transport_properties_hold_over_horovod(ranks: int) -> None:
    assert_tests_pass(ranks, "tests/parallel_horovod", HPC_FL_REQUIRE="all")


@pytest.mark.parametrize("ranks", [2, 3, *full_only(1, 4)])
@pytest.mark.horovod
def test_our_horovod_api_matches_horovod(ranks: int) -> None:
    """Call by call: results, gradients, training, kinds of error."""
    code, output = mpirun(ranks, "tests/system/horovod_twins.py")
    assert code == 0, output
    assert output.count("OK ") == ranks, output


@pytest.mark.parametrize("codec", ["topk", *full_only("identity")])
@pytest.mark.horovod
def test_a_run_equals_the_one_over_mpi(codec: str, tmp_path: Path) -> None:
    """Dense sums and compressed payloads: the same losses to rounding, the same bytes, exit code 0."""
    records = {}
    for name in ("mpi", "horovod"):
        words = [*QUICK, f"exchange.codec={codec}", "exchange.dense.algorithm=mpi"]
        words += [f"comm.transport={name}", "--run-dir", name]
        code, output = run([sys.executable, "-m", "hpc_fl", "train", "-n", "2", *words], tmp_path)
        assert code == 0, output
        records[name] = read_jsonl(tmp_path / name / "metrics.jsonl")
        said = (tmp_path / name / "versions.json").read_text()
        assert ("Horovod 0.28" in said) == (name == "horovod")
    assert len(records["mpi"]) == 2
    for ours, theirs in zip(records["horovod"], records["mpi"], strict=True):
        for key in ("loss", "accuracy", "train_loss"):
            assert ours[key] == pytest.approx(theirs[key], rel=1e-5)
        assert ours["bytes_sent"] == theirs["bytes_sent"]


@pytest.mark.horovod
def test_dense_updates_use_horovods_allreduce_by_default(tmp_path: Path) -> None:
    """In a run over it, once a round, unless another algorithm is named."""
    code, output = run_ranks(
        2,
        tmp_path,
        f"""
        from hpc_fl import load_config
        from hpc_fl.comm.horovod.transport import HorovodTransport
        from hpc_fl.engine.session import train

        begun, begin = [], HorovodTransport._submit
        def noted(self, what, *args, **more):
            begun.append(what)
            return begin(self, what, *args, **more)
        HorovodTransport._submit = noted
        for algorithm in ("auto", "ring"):
            config = load_config(None, {[*QUICK, "comm.transport=horovod"]} + [
                "exchange.dense.algorithm=" + algorithm, "telemetry.progress=false",
                "runs={tmp_path}/" + algorithm,
            ])
            begun.clear()
            n = sum(p.numel() for p in train(config).model.parameters())
            sums = [w for w in begun if w.startswith("allreduce sum of") and int(w.split()[3]) >= n]
            assert len(sums) == (config.rounds if algorithm == "auto" else 0), (algorithm, begun)
        print("DONE", flush=True)
        """,
    )
    assert code == 0, output
    assert output.count("DONE") == 2, output


@pytest.mark.horovod
def test_horovod_can_be_restarted_in_one_process(tmp_path: Path) -> None:
    """In one process: on the world, on a part of it in another order of ranks, and left without close."""
    code, output = run_ranks(
        3,
        tmp_path,
        """
        import numpy as np
        from mpi4py import MPI
        from hpc_fl.comm.runtime import guard, start

        world = MPI.COMM_WORLD
        for round in range(3):
            part = world.Split(0 if world.rank < 2 or round != 1 else MPI.UNDEFINED, -world.rank)
            if part == MPI.COMM_NULL:
                continue
            transport = start(part, timeout=60.0, transport="horovod")
            assert transport.rank == part.rank
            with guard(transport):
                ranks = np.zeros(part.size, np.int64)
                transport.allgather(np.array([world.rank]), ranks)
                assert ranks.tolist() == list(range(part.size))[::-1], ranks
            if round < 2:
                transport.close()
                transport.close()
        print("DONE", flush=True)
        """,
    )
    assert code == 0, output
    assert output.count("DONE") == 3, output


@pytest.mark.horovod
def test_requests_fail_instead_of_hanging_after_a_shutdown(tmp_path: Path) -> None:
    """Shut down by one rank: the others' in-flight and later requests fail."""
    code, output = run_ranks(
        3,
        tmp_path,
        """
        import time
        import numpy as np
        from hpc_fl.comm.runtime import start
        from hpc_fl.errors import TransportError

        transport = start(timeout=60.0, transport="horovod")
        time.sleep(1.5 * (transport.rank == 1))  # The others meanwhile check that Horovod still runs.
        transport.allreduce(np.ones(3))
        if transport.rank == 1:
            transport._hvd.shutdown()
        else:
            begun = []

            def fails(call):
                try:
                    call()
                except TransportError as error:
                    assert "shut down" in str(error), error
                    return True
                return False

            for _ in range(100):  # what begins before the news has come fails later
                fails(lambda: begun.append(transport.iallreduce(np.ones(3))))
            for request in begun:
                assert fails(request.wait) and fails(request.done)
            assert all(fails(lambda: transport.allreduce(np.ones(3))) for _ in range(100))
        print("DONE", flush=True)
        """,
    )
    assert code == 0, output
    assert output.count("DONE") == 3, output


FAILING = """
    import os, signal, sys
    import numpy as np
    from hpc_fl.comm.runtime import guard, start
    from hpc_fl.errors import DataError

    transport = start(transport="horovod")
    with guard(transport):
        transport.allreduce(np.ones(3))
        if transport.rank == 1:
            print("FAILING", flush=True)
            {failure}
        transport.allreduce(np.ones(3))
"""


@pytest.mark.parametrize(
    ("failure", "code", "said"),
    [
        ("raise DataError('no such file')", 1, "rank 1: DataError: no such file"),
        ("os.kill(os.getpid(), signal.SIGKILL)", None, "FAILING"),
        ("sys.exit(7)", 7, "exited with code 7"),
    ],
    ids=["error", "killed", "exit"],
)
@pytest.mark.horovod
def test_a_failing_rank_ends_the_job(failure: str, code: int | None, said: str, tmp_path: Path) -> None:
    """While the others wait in Horovod: with the promised exit code."""
    got, output = run_ranks(3, tmp_path, FAILING.format(failure=failure))
    assert got != 0, output
    assert code is None or got == code, output
    assert said in output
    assert "Horovod has been shut down" not in output


def test_without_horovod_nothing_is_started(tmp_path: Path) -> None:
    """One line that says what to run; also where it is there and cannot be loaded."""
    hidden = "import sys; sys.modules['horovod'] = None; from hpc_fl.cli import main; sys.exit(main())"
    program = [sys.executable, "-c", hidden, "train", "-n", "2", *QUICK, "comm.transport=horovod"]
    code, output = run(program, tmp_path)
    assert code == EXIT_CONFIG, output
    assert output.count("\n") == 1
    assert "comm.transport" in output
    assert "bash scripts/install_horovod.sh" in output
    assert not list(tmp_path.iterdir())


@pytest.mark.horovod
def test_installing_again_does_nothing(need: Callable[[object, str], None]) -> None:
    """With the stamp that tells what was tried: no output, and nothing is changed."""
    stamp = Path(sys.prefix) / "hpc_fl_horovod.stamp"
    need(stamp.exists(), "Horovod as scripts/install_horovod.sh installs it")
    before = stamp.stat().st_mtime_ns
    code, output = run(["bash", str(ROOT / "scripts" / "install_horovod.sh")])
    assert (code, output) == (0, "")
    assert stamp.stat().st_mtime_ns == before


def test_the_installer_says_what_it_needs(tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    script = shutil.copy(ROOT / "scripts" / "install_horovod.sh", tmp_path / "scripts")
    code, output = run(["bash", str(script)])
    assert code == 1
    assert "bash scripts/setup.sh" in output
