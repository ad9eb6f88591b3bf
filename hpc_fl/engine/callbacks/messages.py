"""Carries the messages between the parties and the user's server function, which runs on rank 0."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from operator import index
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.tensor_messages import TensorMessage, broadcast_tensors, exchange_tensors
from hpc_fl.core.state import PartyStates, State, flatten_state, substate
from hpc_fl.core.telemetry.ledger import MESSAGES
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rounds.registry import StateRegistry
from hpc_fl.errors import ModelError, few
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.function_state import Lent, pack_state, packed_bytes, unpack_state, updated
from hpc_fl.training.server_function import IsolatedServer, ServerContext, ServerFunction


class ServerMessages(Callback):
    """After each round, gathers the parties' messages, calls the server, and delivers what it has sent.

    Rank 0 holds each message once: the function gets the packed tensors themselves, and those that it keeps
    in its state are taken back without a copy.

    Args:
        function: The user's server function.
        run: The run's objects on this rank.
        params: The global model (n,), which the function may change.
    """

    def __init__(self, function: ServerFunction, run: RunContext, params: Tensor) -> None:
        if run.stages is not None:
            function = run.stages.around(function)
        self._server = IsolatedServer(function, run.model, run.buffers, run.work.seed)
        self._run = run
        self._params = params
        self._transport = run.transport
        self._mail = run.buffers.mail
        self._mail.has_server = True
        self._is_root = run.transport.rank == 0
        self._is_replicated = run.config.elastic.enabled  # Such a run may outlive rank 0.
        self._state: dict[str, Tensor] = {}
        self._previous: dict[str, Tensor] = {}
        self._entries: dict[str, Any] = {}

    def register_state(self, registry: StateRegistry) -> None:
        def restore_state(state: State) -> None:
            self._state = dict(state) if self._is_root or self._is_replicated else {}

        def restore_messages(state: State) -> None:
            self._mail.to_all = dict(state)

        registry.add_shared("server_function", lambda: self._state, restore_state)
        registry.add_shared("received", lambda: self._mail.to_all, restore_messages)
        registry.add_party_dict("received", self._mail.to_one, optional=True)

    def before_round(self, round_: int) -> None:
        if self._is_root:
            self._previous = self._server.tensors_of(self._params)

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        mail = self._mail
        self._entries = {}
        mail.simulated_bytes = 0
        sent = {party: mail.sent[party] for party in mail.sent.keys() & result.counted}
        mail.sent.clear()
        # A party without samples counts, but its function has not been called.
        senders = [party for party in sorted(result.counted) if self._run.parties.sizes[party]]
        if not senders:
            return

        spans = self._run.spans
        ranks = self._transport.size
        with spans("communicate"):
            self._server.load(self._params, self._transport)
            if self._is_root:
                sent |= self._exchange({}, range(1, ranks))
            else:
                self._exchange({0: sent}, ())
                sent.clear()
                self._receive_replies()
                return
        with spans("decode"):
            common, to_one = self._serve(round_, senders, sent)
        if ranks > 1:
            with spans("communicate"):
                self._send_replies(common, to_one)

    def metrics(self) -> Mapping[str, Any]:
        return self._entries

    def _exchange(self, by_rank: Mapping[int, PartyStates], sources: Iterable[int]) -> PartyStates:
        """Send ranks their parties' messages, and return those that arrive from the ranks ``sources``."""
        outgoing = {}
        for rank, messages in by_rank.items():
            outgoing[rank] = TensorMessage(flatten_state({str(party): messages[party] for party in messages}))
        received, nbytes = exchange_tensors(self._transport, outgoing, sources)
        self._run.ledger.add(MESSAGES, nbytes)

        arrived: PartyStates = {}
        for message in received.values():
            for name, tensor in message.tensors.items():
                party, _, part = name.partition(".")
                arrived.setdefault(int(party), {})[part] = tensor
        return arrived

    def _serve(self, round_: int, senders: list[int], sent: PartyStates) -> tuple[State, PartyStates]:
        """Call the function, and deliver to rank 0's parties. Return the broadcast, and the others' mail."""
        mail = self._mail
        devices = mail.devices
        sizes = {"up": sum(map(packed_bytes, sent.values())), "to_all": 0, "to_one": 0}
        lent: Lent = WeakValueDictionary()
        messages = {party: unpack_state(sent.pop(party, {}), devices, lent) for party in senders}
        state = unpack_state(self._state, devices, lent)
        context = ServerContext(round_, self._run.model.input_device, self._previous, state)
        self._state = {}
        self._previous = {}
        del state
        common: dict[str, State] = {}
        to_one: PartyStates = {}

        def collect() -> None:
            common["all"] = mail.pack(context.send, "training.server: context.send")
            sizes["to_all"] = packed_bytes(common["all"])
            mail.deliver_to_all(common["all"])
            if not isinstance(context.send_to, Mapping):
                raise ModelError("training.server: context.send_to must be a dictionary of messages by party")
            for name, message in context.send_to.items():
                party = self._party_id(name)
                packed = mail.pack(message, f"training.server: context.send_to[{name!r}]")
                sizes["to_one"] += packed_bytes(packed)
                if self._rank_of[party] == 0:  # This frees the party's earlier message at once.
                    mail.deliver(party, packed)
                else:
                    to_one[party] = updated(to_one.get(party, {}), packed)
            self._state = pack_state(context.state, devices, "training.server: context.state", lent)

        changed, metrics = self._server(self._params, messages, context, collect)

        weights = {segment.name: segment.of(self._params) for segment in changed}
        sizes["model"] = packed_bytes(weights)
        others = self._run.config.parties - 1
        mail.simulated_bytes = sizes["up"] + sizes["to_one"] + others * (sizes["to_all"] + sizes["model"])
        self._entries = {"message_bytes": sizes}
        if metrics is not None:
            self._entries["server_metrics"] = metrics
        common["model"] = weights
        if self._is_replicated:
            common["state"] = self._state
        return flatten_state(common), to_one

    def _send_replies(self, common: State, to_one: PartyStates) -> None:
        on_host = TensorMessage({name: tensor.cpu() for name, tensor in common.items()})
        _, nbytes = broadcast_tensors(self._transport, on_host)
        self._run.ledger.add(MESSAGES, nbytes)
        by_rank: dict[int, PartyStates] = {rank: {} for rank in range(1, self._transport.size)}
        for party, message in to_one.items():
            by_rank[self._rank_of[party]][party] = message
        self._exchange(by_rank, ())

    def _receive_replies(self) -> None:
        model = self._run.model
        common = broadcast_tensors(self._transport, TensorMessage())[0].tensors
        weights = substate(common, "model")
        for segment in (*model.shared_segments, *model.buffer_segments):
            if segment.name in weights:
                segment.of(self._params).copy_(weights[segment.name])
        self._state = substate(common, "state")
        self._mail.deliver_to_all(substate(common, "all"))
        for party, message in self._exchange({}, [0]).items():
            self._mail.deliver(party, message)

    @cached_property
    def _rank_of(self) -> NDArray[np.int64]:
        """The rank that hosts each party."""
        ranks = np.zeros(self._run.config.parties, np.int64)
        for rank, parties in enumerate(self._run.parties.placement):
            ranks[np.asarray(parties, np.int64)] = rank
        return ranks

    @cached_property
    def _ids_by_name(self) -> dict[str, int]:
        names = self._run.parties.names or map(str, range(self._run.config.parties))
        return {name: party for party, name in enumerate(names)}

    def _party_id(self, name: Any) -> int:
        """Return the id of the party that a key of ``send_to`` means."""
        count = self._run.config.parties
        with suppress(KeyError, TypeError):
            party = self._ids_by_name[name] if isinstance(name, str) else index(name)
            if 0 <= party < count:
                return party
        names = f", or one of the names {few(self._run.parties.names)}" if self._run.parties.names else ""
        raise ModelError(
            f"training.server: context.send_to has the key {name!r}, which is no party. Use an id from 0 to "
            f"{count - 1}{names}."
        )
