"""A clock for tests of thread ranks whose result must not depend on how busy the machine is."""

import threading
import time


class VirtualTime(threading.local):
    """Replaces a module's `time`. Each thread has its own clock, which only `sleep` advances."""

    now = 0.0
    time = staticmethod(time.time)

    def sleep(self, seconds):
        self.now += seconds
        time.sleep(min(seconds, 0.002))  # lets the other ranks overtake this one

    def monotonic(self):
        return self.now

    perf_counter = monotonic
