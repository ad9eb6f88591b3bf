"""Runs a consortium in which one site's table holds unique values, and searches for them everywhere else.

Messages are captured at the hub, below the gate, so the search does not rely on the gate's declarations.
"""

import csv
import json
import logging
import re
import sys
import threading
import unicodedata
from collections import defaultdict
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock
from urllib.parse import quote

import numpy as np

import hpc_fl
from hpc_fl.comm import guard
from hpc_fl.comm.threads.hub import Hub, InProcessWindow
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.sites.tls.connection import Connection
from hpc_fl.sites.tls.keys import make_keys
from hpc_fl.sites.tls.lead import LeadHub
from hpc_fl.sites.tls.site import SiteHub
from hpc_fl.sites.tls.transport import transport_of

SITE = 1
"""The rank that has the canaries."""
PEOPLE, VISITS = 12, 8
TEXTS = {
    "patient id": "Kanärie-7Q",
    "rare category": "Zébrafieber",
    "category of one person": "Quokkabiss",
    "odd cell": "Hämolyse, see chart 4711",
    "rare class": "Wombatose",
    "directory": "Okapi-Ward",
}
NUMBERS = {"feature value": 7319.046875, "numeric id": 9_481_735.0}
BASE = {
    "rounds": 2,
    "model": "logistic",
    "data": {"name": "files", "local": True, "target": "outcome", "prepare": "auto", "subject": "patient"},
    "training": {"steps": 2, "batch_size": 16, "executor": "loop"},
    "telemetry": {"progress": False, "tensorboard": False, "report": False},
    "comm": {"threads": 1},
    "device": "cpu",
}


def rows_of(site, people=PEOPLE, visits=VISITS):
    """Return a site's table, with several visits of each patient. That of ``SITE`` has the canaries."""
    random = np.random.default_rng(site)
    planted = site == SITE
    rows = []
    for person in range(people):
        for _ in range(visits):
            a, b, noise = random.normal(size=3).round(3).tolist()
            rows.append(
                {
                    "patient": f"{TEXTS['patient id'] if planted else f'S{site}'}-{person:03d}",
                    "record": int(NUMBERS["numeric id"]) + person if planted else 1000 * site + person,
                    "a": a,
                    "b": b,
                    "finding": ("normal", "raised")[person % 2],
                    "outcome": ("alive", "dead")[a + noise > 0],
                }
            )
    if planted:
        for row in rows[:visits]:
            row["finding"] = TEXTS["category of one person"]
        rows[20]["finding"] = TEXTS["rare category"]
        rows[30]["b"] = TEXTS["odd cell"]
        rows[40]["a"] = NUMBERS["feature value"]
    return rows


def spellings():
    """Yield the name of each text canary with each of its byte patterns, in lower case."""
    for name, text in TEXTS.items():
        forms = {
            unicodedata.normalize(form, one)
            for form in ("NFC", "NFD")
            for one in (text, text.casefold(), text.upper())
        }
        forms |= {
            one.encode("ascii", "ignore").decode() for one in forms if unicodedata.is_normalized("NFD", one)
        }
        for one in forms:
            escaped = json.dumps(one)[1:-1]
            for written in (one, escaped, json.dumps(escaped)[1:-1], quote(one)):
                yield from (
                    (name, written.encode(codec).lower()) for codec in ("utf-8", "utf-16-le", "utf-32-le")
                )


PATTERNS = set(spellings())
CIPHERTEXT_BYTES = 50_000
"""No longer buffer holds clear numbers. Ciphertexts would contain the 4 bytes of a float32 by chance."""


def has_number(data, number):
    """Return whether the bytes contain the number in binary, or as text that is not part of a longer one."""
    dtypes = ["<f8"] + ["<i8"] * number.is_integer() + ["<f4"] * (len(data) < CIPHERTEXT_BYTES)
    digits = f"{number:.2f}"[:-1].removesuffix(".0" if number.is_integer() else "")
    as_text = re.search(rb"(?<![\d.])" + re.escape(digits.encode()), data)
    return bool(as_text) or any(np.array(number, dtype).tobytes() in data for dtype in dtypes)


def found_in(data):
    """Return the names of the canaries in these bytes."""
    folded = data.lower()
    texts = {name for name, pattern in PATTERNS if pattern in folded}
    return texts | {name for name, number in NUMBERS.items() if has_number(data, number)}


def buffers_in(message):
    """Yield the buffers of a message at the hub."""
    if isinstance(message, np.ndarray | bytes):
        yield bytes(message) if isinstance(message, bytes) else message.tobytes()
    elif isinstance(message, tuple | list):
        for part in message:
            yield from buffers_in(part)


@dataclass
class Consortium:
    """The tables and folders of the ranks, and all that they have sent and printed.

    Attributes:
        home: The folder for all files.
        tables: The rows of each rank, or None for a lead without data.
        sent: The buffers that left each rank.
        labels: What ``SITE`` sent besides buffers, such as the names of collectives and of failures.
        printed: The output and the log records of each thread.
        errors: The exception with which each rank of the last run ended, if any.
    """

    home: Path
    tables: list = field(default_factory=lambda: [None, *map(rows_of, (1, 2, 3))])
    sent: dict = field(default_factory=lambda: defaultdict(list))
    labels: list = field(default_factory=list)
    printed: dict = field(default_factory=lambda: defaultdict(str))
    errors: dict = field(default_factory=dict)

    def site_home(self, rank):
        return self.home / (TEXTS["directory"] if rank == SITE else f"home{rank}")

    def folder(self, rank):
        return self.site_home(rank) / "run"

    def table(self, rank):
        """Write a rank's table and return its path, or None if it has none."""
        self.site_home(rank).mkdir(exist_ok=True)
        if (rows := self.tables[rank]) is None:
            return None
        path = self.site_home(rank) / f"site{rank}.csv"
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            writer.writerows(rows)
        return str(path)

    def config(self, rank, settings):
        tree = json.loads(json.dumps(BASE)) | {"runs": str(self.site_home(rank) / "runs")}
        for key, value in {**settings, "data.train": self.table(rank)}.items():
            *path, last = key.split(".")
            section = tree
            for part in path:
                section = section.setdefault(part, {})
            section[last] = json.loads(json.dumps(value))
        return hpc_fl.make_config(tree)

    def train(self, settings, *, fails=False, launch=run_ranks, **arguments):
        """Train on all ranks, each with a folder of its own. ``launch`` runs a function on each rank."""
        configs = [self.config(rank, settings) for rank in range(len(self.tables))]
        self.errors = {}

        def rank(transport):
            own = transport.rank
            try:
                hpc_fl.train(configs[own], transport=transport, run_dir=self.folder(own), **arguments)
            except BaseException as error:
                self.errors[own] = error
                raise

        with self._watched(), suppress(SystemExit):
            launch(len(configs), rank)
        assert bool(self.errors) == fails, dict(self.printed)

    def over_tls(self, size, work):
        """Run ``work`` on a lead and its sites on the loopback interface, and capture their frames."""
        names = [f"site{rank}" for rank in range(1, size)]
        keys = self.home / "keys"
        send = Connection.send
        make_keys(keys, names)
        lead = LeadHub(("127.0.0.1", 0), keys / "lead.key", names, "", lambda _: None, 30.0)
        senders = {}

        def sending(connection, message, *rest):
            senders.setdefault(threading.current_thread(), []).append(bytes(message))
            send(connection, message, *rest)

        def rank(number):
            if number:
                hub = SiteHub(("127.0.0.1", lead.port), keys / f"site{number}.key", lambda _: None, 30.0)
            else:
                (hub := lead).wait_for_sites()
            with suppress(SystemExit):
                work(transport_of(hub))
            hub.close()
            self.sent[number] += senders[hub._thread]

        threads = [
            threading.Thread(target=rank, args=(number,), name=f"rank {number}", daemon=True)
            for number in range(size)
        ]
        with mock.patch.object(Connection, "send", sending):
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(60)
        assert len(self.sent) == size

    @contextmanager
    def _watched(self):
        put = Hub.put
        fail = Hub.fail
        write = InProcessWindow._write
        consortium = self

        def posting(hub, key, rank, message):
            members = hub.members[key[0]]
            to_itself = len(members) == 1 or (len(key) == 5 and key[2] == rank)
            if type(hub) is Hub and not to_itself:
                self.sent[members[rank]] += buffers_in(message)
                self.labels += [repr(message)] * (members[rank] == SITE)
            put(hub, key, rank, message)

        def failing(hub, why):
            self.labels += [why] * (type(hub) is Hub)
            fail(hub, why)

        def writing(window, values, target, offset, *, add):
            self.sent[window.rank] += [values.tobytes()] * (target != window.rank)
            write(window, values, target, offset, add=add)

        class Console(logging.Handler):
            def write(self, text):
                consortium.printed[threading.current_thread().name] += text

            def emit(self, record):
                self.write(f"{record.getMessage()}\n")

        console = Console()
        logger = logging.getLogger("hpc_fl")
        with (
            mock.patch.multiple(Hub, put=posting, fail=failing),
            mock.patch.object(InProcessWindow, "_write", writing),
            mock.patch.multiple(sys, stdout=console, stderr=console),
            mock.patch.object(logger, "handlers", [console]),
            mock.patch.object(guard, "_AGREEMENT_SECONDS", 0.3),
        ):
            level = logger.level
            logger.setLevel(logging.DEBUG)
            try:
                yield
            finally:
                logger.setLevel(level)

    def leaks(self):
        """Return the canaries outside their site, each with the place where it was found."""
        places = [("messages", data) for data in (*self.sent[SITE], "".join(self.labels).encode())]
        places += [(name, text.encode()) for name, text in self.printed.items() if name != f"rank {SITE}"]
        for path in self.home.rglob("*"):
            if path.is_file() and self.site_home(SITE) not in path.parents:
                places.append((str(path.relative_to(self.home)), path.name.encode() + path.read_bytes()))
        return {(canary, place) for place, data in places for canary in found_in(data)}

    def audit(self, rank):
        """Return the lines of a rank's audit log."""
        paths = self.site_home(rank).rglob(f"sent/{rank:04d}*.jsonl")
        lines = [json.loads(line) for path in paths for line in path.read_text().splitlines()]
        return sorted(lines, key=lambda line: line["time"])

    def messages(self, rank):
        return [message for line in self.audit(rank) for message in line["messages"]]

    def unlogged_bytes(self, rank):
        """Return the captured bytes less those in the audit log. Flags are no buffers at the hub."""
        logged = [one["bytes"] for one in self.messages(rank) if one["kind"] != "synchronisation"]
        return sum(map(len, self.sent[rank])) - sum(logged)
