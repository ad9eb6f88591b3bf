"""Order the queue from which the workers of xdist take their tests, under ``--dist loadgroup``.

An entry of the queue runs on one worker, in its order. Each file is an entry, so that its tests share their
fixtures, and with them a daemon or a port. The tests that need root are one entry, because Slurm and the
virtual cluster change the namespaces and mounts of the whole machine.
"""

from collections import defaultdict

import pytest

from support import costs

_ROOT_ENTRY = "root"


def longest_first(cases):
    """Mark each case with its entry, and return the cases with the longest entries first."""
    entries = defaultdict(list)
    for case in cases:
        name = _ROOT_ENTRY if case.get_closest_marker("root") else case.nodeid.partition("::")[0]
        case.add_marker(pytest.mark.xdist_group(name))
        entries[name].append(case)

    def length(name):
        # The tests that need root mostly wait, so they take far longer than their CPU time.
        return name == _ROOT_ENTRY, sum(costs.seconds_of(case) or 0 for case in entries[name])

    return [case for name in sorted(entries, key=length, reverse=True) for case in entries[name]]
