"""A site whose start page on port 443 redirects to itself, as seen by an automatic endpoint.

A proxy causes such a loop if it forwards HTTPS to port 80 without a header that says so. The problem has the code of an
unreachable endpoint, because visitors never get a page.
"""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.domain.endpoints.state import (
    FAILURES_BEFORE_ALERT,
    RETRY_INTERVAL_SECONDS,
    EndpointProblem,
    EndpointProblemCode,
    EndpointState,
)

_ADVICE_KEY = "redirect loop"
_REASON = "the site's start page redirects to itself, so visitors get no page"


def find_redirect_loop(state: EndpointState) -> EndpointProblem | None:
    """Return an endpoint's problem with a redirect loop, if the endpoint has that problem."""
    return next((problem for problem in state.problems if problem.advice_key == _ADVICE_KEY), None)


def record_redirect_loop(previous: EndpointState, state: EndpointState, *, is_looping: bool | None) -> EndpointState:
    """Return a check's state with the result of the request for the start page, which is None without a response.

    A new loop is checked again soon, because automatic sync needs about a minute to end its redirect.
    """
    if state.validated_in is None:
        return state
    known_loop = find_redirect_loop(previous)
    if is_looping is None:
        is_looping = known_loop is not None and state.failures < FAILURES_BEFORE_ALERT
    other_problems = tuple(problem for problem in state.problems if problem.advice_key != _ADVICE_KEY)
    if not is_looping:
        return replace(state, problems=other_problems)
    if known_loop is not None:
        return replace(state, problems=(*other_problems, known_loop))
    loop = EndpointProblem(
        code=EndpointProblemCode.UNREACHABLE,
        reason=_REASON,
        is_outage=True,
        since=state.checked_at,
        advice_key=_ADVICE_KEY,
    )
    return replace(state, problems=(*other_problems, loop), due_at=state.checked_at + RETRY_INTERVAL_SECONDS)
