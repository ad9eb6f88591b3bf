"""Tells the user of a site whose metric is NaN, and so is left out of the mean over the sites."""

import logging

from hpc_fl.comm.gate.failures import keep_at_site, prints_at_site
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.run_warnings import recorded

_log = logging.getLogger(__name__)


class NanMetrics:
    """Warns once for each metric and site, on the rank that calls :meth:`warn`. Nothing is sent."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._warned = set[tuple[str, str]]()

    def warn(self, metric: str, site: str) -> None:
        """Warn that ``site``, such as "party north", has a NaN as its ``metric``."""
        if (metric, site) in self._warned:
            return
        self._warned.add((metric, site))
        text = f"warning: the metric {metric!r} of {site} is NaN, so it is left out of the mean."
        if prints_at_site(self._transport):
            _log.warning(recorded(text))
        else:  # Another site reads this rank's output, so not even the file's name is printed.
            keep_at_site(self._transport, text, "notes")
