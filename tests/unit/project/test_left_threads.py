"""No test, and no failed run, leaves a thread running."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.threads import no_thread_left

import hpc_fl
from hpc_fl.engine import report
from hpc_fl.engine.federation import Federation


def test_a_thread_that_is_left_fails_the_test():
    stop = threading.Event()
    with pytest.raises(pytest.fail.Exception, match="forgotten"), no_thread_left(grace=0):
        threading.Thread(target=stop.wait, args=[60], name="forgotten").start()
    stop.set()


def test_the_idle_worker_of_a_pool_does_not():
    with ThreadPoolExecutor(1) as pool, no_thread_left(grace=0):
        pool.submit(int).result()


def test_a_run_that_fails_early_waits_for_the_import_of_matplotlib(tmp_path, monkeypatch):
    joined = threading.Event()

    class Importing(threading.Thread):
        def join(self, timeout=None):
            joined.set()
            super().join(timeout)

    monkeypatch.setattr(report, "Thread", Importing)
    monkeypatch.setattr(report, "import_module", lambda _: joined.wait(60))
    monkeypatch.setattr(Federation, "run", lambda *_: 1 / 0)
    settings = [
        "data=breast_cancer",
        "model=logistic",
        "telemetry.report=true",
        "telemetry.tensorboard=false",
    ]
    with pytest.raises(ZeroDivisionError):
        hpc_fl.train(hpc_fl.load_config(None, settings), run_dir=tmp_path)
    assert joined.is_set()
