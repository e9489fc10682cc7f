from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from acme_manager.common.errors import NotFound, NotLeader, OperationInProgress, OutcomeUnknown, StorageUnavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.runtime.jobs import InterimJobResponse, Job, JobRunner

Work = Callable[[Job[int]], Awaitable[int]]


@asynccontextmanager
async def taking_orders(jobs: JobRunner) -> AsyncIterator[None]:
    async with jobs.open():
        jobs.start_admitting()
        yield


def counted(result: int, calls: list[int], go: trio.Event) -> Work:
    async def work(_job: Job[int]) -> int:
        calls.append(result)
        await go.wait()
        return result

    return work


async def test_identical_request_joins_the_job() -> None:
    calls: list[int] = []
    go, results = trio.Event(), []
    jobs = JobRunner()
    async with taking_orders(jobs), trio.open_nursery() as nursery:

        async def ask() -> None:
            results.append(await jobs.run_or_join("k", "same", counted(7, calls, go)))

        for _ in range(5):
            nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        go.set()
    assert results == [7] * 5
    assert calls == [7]


async def test_conflicting_request_is_refused() -> None:
    go = trio.Event()
    jobs = JobRunner()
    async with taking_orders(jobs):
        jobs.start_or_join("k", "one", counted(1, [], go))
        with pytest.raises(OperationInProgress):
            await jobs.run_or_join("k", "other", counted(2, [], go))
        go.set()


async def test_a_caller_that_goes_away_does_not_end_the_job() -> None:
    calls: list[int] = []
    go = trio.Event()
    jobs = JobRunner()
    async with taking_orders(jobs):
        with trio.move_on_after(0):
            await jobs.run_or_join("k", "s", counted(3, calls, go))
        await trio.testing.wait_all_tasks_blocked()
        assert jobs.running_keys() == ["k"]
        go.set()
        assert await jobs.run_or_join("k", "s", counted(4, calls, go)) == 3
        assert jobs.running_keys() == []


@pytest.mark.parametrize("error", [NotFound("gone"), RuntimeError("a bug")])
async def test_an_error_reaches_every_waiter_and_no_one_else(error: Exception) -> None:
    async def work(_job: Job[int]) -> int:
        raise error

    jobs = JobRunner()
    async with taking_orders(jobs):
        with pytest.raises(type(error)):
            await jobs.run_or_join("k", "s", work)
        go = trio.Event()
        go.set()
        assert await jobs.run_or_join("k", "s", counted(1, [], go)) == 1


async def test_waiters_may_be_answered_while_the_work_goes_on() -> None:
    go, done = trio.Event(), trio.Event()

    async def work(job: Job[int]) -> int:
        job.set_interim_response(InterimJobResponse(StorageUnavailable("later")))
        await go.wait()
        done.set()
        return 1

    jobs = JobRunner()
    async with taking_orders(jobs):
        for _ in range(2):
            with pytest.raises(StorageUnavailable):
                await jobs.run_or_join("k", "s", work)
        assert jobs.running_keys() == ["k"]
        go.set()
        await done.wait()


async def test_term_end_cancels_running_jobs_and_fails_waiters() -> None:
    answers: list[object] = []

    async def ask(jobs_run: Callable[[], Awaitable[int]]) -> None:
        try:
            await jobs_run()
        except OutcomeUnknown as error:
            answers.append(error)

    jobs = JobRunner()
    async with trio.open_nursery() as nursery, taking_orders(jobs):
        nursery.start_soon(ask, lambda: jobs.run_or_join("k", "s", counted(1, [], trio.Event())))
        await trio.testing.wait_all_tasks_blocked()
    assert len(answers) == 1
    with pytest.raises(NotLeader):
        await jobs.run_or_join("k", "s", counted(1, [], trio.Event()))


async def test_requests_wait_for_unfinished_jobs_to_load_and_join_them(
    autojump_clock: trio.testing.MockClock,
) -> None:
    calls: list[int] = []
    go, results = trio.Event(), []
    go.set()
    jobs = JobRunner()

    async def ask() -> None:
        results.append(await jobs.run_or_join("k", "same", counted(2, calls, go)))

    async with trio.open_nursery() as nursery, jobs.open():
        nursery.start_soon(ask)
        await trio.sleep(1)
        assert calls == []
        jobs.start_or_join("k", "same", counted(1, calls, go))
        jobs.start_admitting()
        await trio.testing.wait_all_tasks_blocked()
    assert results == [1]


async def test_wait_for_unfinished_jobs_times_out(autojump_clock: trio.testing.MockClock) -> None:
    jobs = JobRunner()
    async with jobs.open():
        with trio.fail_after(16), pytest.raises(StorageUnavailable):
            await jobs.run_or_join("k", "s", counted(1, [], trio.Event()))


async def test_a_request_just_after_the_election_waits_until_the_winner_has_begun(
    autojump_clock: trio.testing.MockClock,
) -> None:
    go, results, leads = trio.Event(), [], [True]
    go.set()
    jobs = JobRunner(lambda: leads[0])

    async def ask() -> None:
        results.append(await jobs.run_or_join("k", "s", counted(1, [], go)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.sleep(0.05)
        async with taking_orders(jobs):
            await trio.testing.wait_all_tasks_blocked()
    assert results == [1]
    with pytest.raises(NotLeader), trio.fail_after(6):  # one whose work never begins
        await jobs.run_or_join("k", "s", counted(1, [], go))
    leads[0] = False
    with pytest.raises(NotLeader), trio.fail_after(0):
        await jobs.run_or_join("k", "s", counted(1, [], go))


async def test_requests_that_wait_learn_that_the_node_does_not_lead_any_more() -> None:
    answers: list[object] = []
    jobs = JobRunner()

    async def ask() -> None:
        try:
            await jobs.run_or_join("k", "s", counted(1, [], trio.Event()))
        except NotLeader as error:
            answers.append(error)

    async with trio.open_nursery() as nursery, jobs.open():
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
    assert len(answers) == 1


async def test_an_order_that_fails_in_the_moment_in_which_the_term_ends_is_only_a_failed_order() -> None:
    jobs = JobRunner()
    with trio.CancelScope() as term:
        async with taking_orders(jobs):

            async def work(_job: Job[int]) -> int:
                async with run_in_background(trio.sleep_forever):
                    term.cancel()
                    raise NotLeader("another node leads")

            job = jobs.start_or_join("k", "one", work)
            await trio.sleep_forever()
    assert term.cancelled_caught
    with pytest.raises(NotLeader):
        await job.wait_for_result()


async def test_waiter_of_a_multi_task_job_learns_that_the_term_has_ended() -> None:
    jobs = JobRunner()
    with trio.CancelScope() as term:
        async with taking_orders(jobs):

            async def work(_job: Job[int]) -> int:
                async with run_in_background(trio.sleep_forever):
                    term.cancel()
                    return await trio.sleep_forever()

            job = jobs.start_or_join("k", "one", work)
            await trio.sleep_forever()
    with pytest.raises(OutcomeUnknown):
        await job.wait_for_result()
