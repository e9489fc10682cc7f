"""The history of a workload: every request with its start, its end and its response, and the final state of each node.

The history is plain data. `workload.py` records it, and `checker.py` checks it.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping

import attrs

Fields = Mapping[str, object]  # the fields of a token, a team or an approval request; all values are hashable
LOST_SECRET = 0  # a token's secrets are numbered from 1; this number stands for any secret that no response has shown

# With these problem types, the API promises that the request had no effect. So does every 4xx status.
_PROBLEMS_WITHOUT_EFFECT = frozenset({"not-leader", "no-quorum", "ring-not-ready", "busy"})
NOT_CONNECTED = "not connected"  # the `problem` of a request that was never sent
TIMED_OUT = "timed out"  # the `problem` of a request that the client stopped waiting for


class Action(enum.StrEnum):
    """What a request does. The actions in `CHANGES` change their record, and the other actions only use it."""

    CREATE_TOKEN = "create token"
    UPDATE_TOKEN = "update token"
    ROTATE_TOKEN = "rotate token"
    REVOKE_TOKEN = "revoke token"
    PUT_TEAM = "put team"
    REQUEST_APPROVAL = "request approval"
    APPROVE = "approve"
    DENY = "deny"
    WITHDRAW = "withdraw"
    READ = "read with token"
    DOWNLOAD_KEY = "download private key with token"
    WRITE = "write with token"
    REQUEST_NAME = "request name as team"


CHANGES = frozenset(Action) - {Action.READ, Action.DOWNLOAD_KEY, Action.WRITE, Action.REQUEST_NAME}


class Outcome(enum.StrEnum):
    """What the response says about the effect of a request."""

    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@attrs.define(kw_only=True)
class Operation:
    """One request and its response. Times are in seconds on trio's clock.

    `arguments` are the fields that a change sets. For a use of a token, they are the number of the `secret` and the
    required `scope`, if any. For a use of a team, they are the `pattern` that allows the requested name.
    """

    record: str
    action: Action
    node: str
    start: float
    arguments: Fields = attrs.field(factory=dict)
    end: float = math.inf
    status: int | None = None  # None: no response
    problem: str = ""  # the last segment of the problem type, or the reason why there was no response
    nothing_changed: bool = False  # the error response guarantees that the request had no effect
    shown: Fields = attrs.field(factory=dict)  # the record's fields according to the response

    @property
    def outcome(self) -> Outcome:
        """Whether the request has taken effect, as far as the client knows."""
        if self.status is None:
            return Outcome.REFUSED if self.problem == NOT_CONNECTED else Outcome.UNKNOWN
        if self.status < 300:
            return Outcome.ACKNOWLEDGED
        if self.status < 500 or self.nothing_changed or self.problem in _PROBLEMS_WITHOUT_EFFECT:
            return Outcome.REFUSED
        return Outcome.UNKNOWN


@attrs.frozen(kw_only=True)
class ReadinessProbe:
    """One request to `/ready` that got a response."""

    node: str
    start: float
    end: float
    is_ready: bool


@attrs.frozen(kw_only=True)
class Isolation:
    """A period in which a node had no gossip with any other node, while the other nodes were a working cluster."""

    node: str
    start: float
    end: float


@attrs.define(kw_only=True)
class History:
    """Everything that the checker knows. The code that injects the faults adds the `isolations`.

    The changes of one record never overlap, and `operations` is in the order of their starts. `final_states` has the
    fields of each record by node, once all faults are healed; None means that the node has no such record.
    """

    operations: list[Operation] = attrs.field(factory=list)
    readiness_probes: list[ReadinessProbe] = attrs.field(factory=list)
    isolations: list[Isolation] = attrs.field(factory=list)
    final_states: dict[str, dict[str, Fields | None]] = attrs.field(factory=dict)
