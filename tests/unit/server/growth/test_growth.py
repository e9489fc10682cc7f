"""Tests that no request or worker does work that grows faster than linearly, or blocks the event loop for long.

A large node has ten times the data of a small node, and gets ten times as many elements. Linear work then takes ten
times as many function calls, and quadratic work a hundred times as many. Work inside a single call of C code, such as a
regular expression, is not counted.
"""

from __future__ import annotations

import functools
import string
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import attrs
import pytest
import structlog

from acme_manager.common.errors import Unavailable
from acme_manager.domain.limits.sizes import KIB, MAX_BODY_BYTES
from acme_manager.server.services.monitoring.notifications.notifier import Notifier
from acme_manager.server.services.state import access_changes
from tests.unit.server.growth.counting import clear_function_caches, count_calls, find_longest_step, make_work_countable
from tests.unit.server.growth.elements import DEFAULT_KINDS, ElementKind
from tests.unit.server.growth.filled_node import OWNER, FilledNode, open_filled_node
from tests.unit.server.growth.operations import (
    Operation,
    Parameter,
    list_api_operations,
    list_ui_operations,
    send_request,
)

_SCALE = 10
_USUAL_RECORDS = 10
_RECORD_KINDS = 4  # that one loop may cover, such as the kinds of tokens
_DEFAULT_PARAMETER_BYTES = 8 * KIB
_SAMPLE_STEP = 20  # the default selection tries one in this many operations
_MAX_GROWTH = 3 * _SCALE
_NEGLIGIBLE_CALLS_PER_ITEM = 10  # of one function, per element or record
_MAX_CONSTANT_ELEMENTS = 100  # a parameter with such a low limit is a constant factor
_MAX_BLOCKING_CALLS_PER_RECORD = 40
# Requests that go through whole collections for a short response. Long responses are encoded in batches.
_SUMMARIZING_REQUESTS = (
    Operation(method="GET", path="/api/v1/status"),
    Operation(method="GET", path="/api/v1/alerts/unknown"),
    Operation(method="GET", path="/api/v1/access-review", query={"user": OWNER}),
    Operation(method="POST", path="/api/v1/impact", body={"action": "delete", "teams": [OWNER]}),
    Operation(method="GET", path="/ui/"),
    Operation(method="GET", path="/ui/find", query={"q": "e"}),
    Operation(method="GET", path="/api/v1/search", query={"q": "ab" * 32}),
    *(
        Operation(method="GET", path=f"/api/v1/{collection}", query={"q": "e", "limit": 1})
        for collection in ("alerts", "certificates", "discovery", "endpoints", "hosts", "token")
    ),
)


@pytest.fixture(autouse=True)
def countable_work(monkeypatch: pytest.MonkeyPatch) -> None:
    async def drop_notification(*_arguments: object, **_options: object) -> None:
        raise Unavailable("this test sends no notifications")

    make_work_countable(monkeypatch)
    monkeypatch.setattr(Notifier, "send", drop_notification)
    # The small node must reach these limits too.
    monkeypatch.setattr(access_changes, "_MAX_FINISHED_CHANGES", 5)
    monkeypatch.setattr("acme_manager.server.services.audit.log._MAX_WRITE_AHEAD_ENTRIES", 3)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("critical"))


async def _measure_request(node: FilledNode, operation: Operation) -> tuple[int, Counter[str]]:
    arguments = operation.encode(node)
    with node.undo_changes(), count_calls() as calls:
        status = await send_request(node, arguments)
    return status, calls


async def _get_status(operation: Operation, node: FilledNode) -> int:
    with node.undo_changes():
        return await send_request(node, operation.encode(node))


def _describe_superlinear_work(small: Counter[str], large: Counter[str], item_count: int) -> str:
    """Return the functions whose calls have grown too much; empty if there are none."""
    descriptions = [
        f"{function} {small[function]:,} -> {calls:,} calls"
        for function, calls in large.most_common()
        if calls > _NEGLIGIBLE_CALLS_PER_ITEM * item_count and calls > _MAX_GROWTH * small[function]
    ]
    return "; ".join(descriptions[:3])


@functools.cache
def _count_fitting_elements(kind: ElementKind, max_bytes: int, separator_bytes: int) -> int:
    count = 0
    size = len(str(kind.build(0)))
    while size <= max_bytes:
        count += 1
        size += separator_bytes + len(str(kind.build(count)))
    return count


@attrs.frozen
class ParameterProbe:
    """Fills one parameter with one kind of elements."""

    small: FilledNode
    large: FilledNode
    operation: Operation
    parameter: Parameter
    kind: ElementKind

    async def find_superlinear_work(self, max_bytes: int) -> str:
        """Send the most elements that fit. If they are refused, also send about the most that are accepted."""
        parameter = self.parameter
        separator_bytes = 1
        if parameter.is_list:
            separator_bytes = len(f"&{parameter.name}=" if parameter.is_in_query else '"",')
        count = _count_fitting_elements(self.kind, min(max_bytes, parameter.max_bytes), separator_bytes)
        count = min(count, parameter.max_elements)
        status, finding = await self._compare_nodes(count)
        if finding or status not in {400, 413} or await self._is_refused(_MAX_CONSTANT_ELEMENTS + 1):
            return finding
        count //= 2
        while count > _MAX_CONSTANT_ELEMENTS and await self._is_refused(count):
            count //= 2
        _, finding = await self._compare_nodes(count)
        return finding

    def _fill(self, count: int) -> Operation:
        return self.operation.fill(self.parameter, self.kind, count)

    async def _is_refused(self, count: int) -> bool:
        return await _get_status(self._fill(count), self.small) in {400, 413}

    async def _compare_nodes(self, count: int) -> tuple[int, str]:
        status, large_calls = await _measure_request(self.large, self._fill(count))
        if status == 500:
            return status, f"{count} elements: internal error"
        item_count = count + _RECORD_KINDS * self.large.size
        if not _describe_superlinear_work(Counter(), large_calls, item_count):
            return status, ""
        clear_function_caches()
        small_count = count if count <= _MAX_CONSTANT_ELEMENTS else count // _SCALE
        _, small_calls = await _measure_request(self.small, self._fill(small_count))
        finding = _describe_superlinear_work(small_calls, large_calls, item_count)
        return status, finding and f"{count} elements: {finding}"


async def _run_action(node: FilledNode, action: Operation | str) -> None:
    """Send a request, or run the periodic worker with a name."""
    if isinstance(action, Operation):
        await send_request(node, action.encode(node))
        return
    with suppress(Unavailable):
        await node.workers[action]()


async def _compare_stored_data(small: FilledNode, large: FilledNode, action: Operation | str) -> str:
    item_count = _RECORD_KINDS * large.size
    with large.undo_changes(), count_calls() as large_calls:
        await _run_action(large, action)
    if not _describe_superlinear_work(Counter(), large_calls, item_count):
        return ""
    clear_function_caches()
    with small.undo_changes(), count_calls() as small_calls:
        await _run_action(small, action)
    return _describe_superlinear_work(small_calls, large_calls, item_count)


def _drop_repeated_parameters(operations: Sequence[Operation]) -> list[Operation]:
    """Keep a parameter that takes a single value, such as `issuer`, only in the first query and the first body.

    All bulk operations select their certificates with the same code, so only the first keeps the selector's lists.
    Fields that differ only in a number, such as the choice for each token of a user, count as one parameter.
    """
    seen = set[tuple[str, bool, bool]]()
    reduced = []
    for operation in operations:
        parameters = []
        is_bulk_operation = operation.path.startswith("/api/v1/operations/")
        for parameter in operation.parameters:
            is_single_value = parameter.kinds == DEFAULT_KINDS
            name = parameter.name.rstrip(string.digits)
            identity = (name, parameter.is_in_query, is_bulk_operation and not is_single_value)
            is_shared = is_single_value or is_bulk_operation
            if not is_shared or identity not in seen:
                parameters.append(parameter)
            seen.add(identity)
        reduced.append(attrs.evolve(operation, parameters=parameters))
    return reduced


@pytest.mark.parametrize(
    "max_bytes",
    [
        pytest.param(0, id="sample without parameters", marks=pytest.mark.guarantee),
        pytest.param(_DEFAULT_PARAMETER_BYTES, marks=pytest.mark.exhaustive),
        pytest.param(MAX_BODY_BYTES, marks=pytest.mark.long),
    ],
)
@pytest.mark.usefixtures("reused_alert_count")  # the Overview page still collects the alerts
async def test_work_is_linear_in_stored_data_and_in_every_parameter(max_bytes: int, autojump_clock: object) -> None:
    async with open_filled_node(_USUAL_RECORDS) as small, open_filled_node(_SCALE * _USUAL_RECORDS) as large:
        operations = [*await list_api_operations(small), *await list_ui_operations(small)]
        assert sum(len(operation.parameters) for operation in operations) > 500
        operations.sort(key=lambda operation: operation.method != "GET")  # writes invalidate caches
        if max_bytes == 0:
            operations = [attrs.evolve(operation, parameters=[]) for operation in operations[::_SAMPLE_STEP]]
        elif max_bytes < MAX_BODY_BYTES:
            operations = _drop_repeated_parameters(operations)
        checks: list[tuple[str, Callable[[], Awaitable[str]]]] = [
            (f"worker '{name}'", functools.partial(_compare_stored_data, small, large, name)) for name in small.workers
        ]
        for operation in operations:
            checks.append((str(operation), functools.partial(_compare_stored_data, small, large, operation)))
            for parameter in operation.parameters:
                for kind in parameter.kinds:
                    probe = ParameterProbe(small, large, operation, parameter, kind)
                    case = f"{operation}, '{parameter}' with {kind.name}"
                    checks.append((case, functools.partial(probe.find_superlinear_work, max_bytes)))
        findings = []
        for case, check in checks:
            # A finding must repeat, because an earlier write may have invalidated a cache on only one of the nodes.
            finding = await check() and await check()
            if finding:
                findings.append(f"{case}: {finding}")
    assert not findings, "\n".join(findings)


@pytest.mark.exhaustive
async def test_long_loops_yield(autojump_clock: object) -> None:
    async with open_filled_node(300) as node:
        findings = []
        for action in (*_SUMMARIZING_REQUESTS, *node.workers):
            with find_longest_step() as step:
                await _run_action(node, action)
            if step.calls > _MAX_BLOCKING_CALLS_PER_RECORD * node.size:
                findings.append(f"{action}: {step.calls:,} calls without yielding: {step.describe()}")
    assert not findings, "\n".join(findings)
