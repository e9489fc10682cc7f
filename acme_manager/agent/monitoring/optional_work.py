"""Isolates optional work from the agent's main job, which is to install certificates and reload services."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
import structlog
import trio

from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.common.errors import AcmeManagerError

_log = structlog.get_logger(__name__)

REPORT_TIMEOUT_SECONDS = 120.0


class OptionalTask(enum.StrEnum):
    """Work whose failure must not change the result of a run."""

    DISCOVERY = "discovery"
    VERIFICATION = "verification"
    REPORTING = "reporting"
    MONITORING = "monitoring"  # of endpoints
    AUTOMATIC_SYNC = "automatic sync"


@attrs.define
class OptionalTaskOutcome:
    """How an isolated block ended. `failure` is empty if the block completed."""

    failure: str = ""


@contextmanager
def isolate_optional_task(
    task: OptionalTask, metrics: AgentMetrics, timeout_seconds: float
) -> Iterator[OptionalTaskOutcome]:
    """Run a block of optional work. An error or a timeout ends only the block, and is logged and counted.

    Blocking calls in the block must run in a thread that can be abandoned (see `util.concurrency`), because the timeout
    can't interrupt other threads.
    """
    outcome = OptionalTaskOutcome()
    try:
        with trio.fail_after(timeout_seconds):
            yield outcome
    except trio.TooSlowError:
        outcome.failure = f"{task} timed out"
        _log_and_count_task_failure(task, metrics, "timeout", err="timed out")
    except (AcmeManagerError, OSError) as error:
        outcome.failure = f"{task} failed: {error}"
        alerted_as = "silent" if isinstance(error, ServerUnavailable) else ""  # an outage needs no action on the host
        _log_and_count_task_failure(task, metrics, "error", alerted_as=alerted_as, err=str(error))
    except Exception as error:  # noqa: BLE001 a bug in optional work must not stop the main job
        description = f"{type(error).__name__}: {error}"
        outcome.failure = f"{task} failed: {description}. The agent's log has the traceback"
        _log_and_count_task_failure(task, metrics, "error", err=description, exc_info=error)


def _log_and_count_task_failure(
    task: OptionalTask, metrics: AgentMetrics, reason: str, *, alerted_as: str = "", **log_fields: object
) -> None:
    metrics.optional_failures.labels(task, reason).inc()
    if task is OptionalTask.VERIFICATION:
        _log.warning(
            "the agent could not check which certificates the services use. Certificate installation is not "
            "affected. If this repeats, fix the cause shown in this log line",
            alerted_as="unseen",
            **log_fields,
        )
    else:
        _log.warning(
            f"{task} failed. Certificate installation is not affected. If this repeats, fix the cause shown in this "
            "log line",
            alerted_as=alerted_as,
            **log_fields,
        )
