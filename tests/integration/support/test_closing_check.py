"""The closing check detects each kind of problem, accepts only the declared exceptions, and can't be left out."""

from __future__ import annotations

import pytest

from tests.support import closing_check
from tests.support.agent import agent_of

CERTIFICATE = {"id": "alice/www", "serial": "2b"}
ALERT = {
    "title": "Title",
    "detail": "",
    "remedy": "",
    "page": "/ui/cluster",
    "runbook": "",
    "certificates": [],
    "consequences": [],
}


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(closing_check, "WAIT_TIMEOUT_SECONDS", -1)


def build_server(status="current", serial="2b", **alert):
    deployment = {"certificate": CERTIFICATE, "host": "web-1", "status_label": "", "error": ""}
    host = {"deployments": [{**deployment, "status": status, "installed_serial": serial}]}
    return {"/hosts": [host], "/certificates": [CERTIFICATE], "/alerts": [ALERT | alert]}.get


@pytest.mark.parametrize(
    ("shown", "codes"),
    [
        ({}, []),
        ({"status": "installed"}, []),
        ({"status": "arriving"}, ["arriving"]),
        ({"serial": "1a"}, ["wrong_serial"]),
        ({"page": "/ui/host?host=web-1"}, ["alert"]),
        ({"consequences": [{"page": "/ui/hosts"}]}, ["alert"]),
        ({"certificates": [CERTIFICATE]}, ["alert"]),
    ],
)
def test_only_problems_of_deployments_are_found(shown, codes):
    assert [problem.code for problem in closing_check.find_problems(build_server(**shown))] == codes


async def test_exception_covers_only_its_code_and_subject():
    async def run_agent():
        async with closing_check.at_exit(build_server("arriving")):
            closing_check.make_due()

    closing_check.allow("arriving", about="web-2", reason="another host")
    closing_check.allow("refused", about="web-1", reason="another status")
    with pytest.raises(AssertionError, match="arriving: alice/www on web-1"):
        await run_agent()
    closing_check.allow("arriving", about="web-1", reason="the host is switched off")
    await run_agent()


@pytest.mark.parametrize("arguments", ["setup --undo --yes", "service remove shop"])
def test_check_runs_before_a_deployment_is_removed(arguments):
    with closing_check.at_exit_sync(build_server("arriving")), pytest.raises(AssertionError, match="arriving"):
        closing_check.before_command(f"acme-manager-client {arguments}")


def test_agent_without_a_check_fails_the_test(tmp_path):
    with pytest.raises(AssertionError, match="no closing check followed"), closing_check.enforce():
        agent_of(tmp_path, "http://127.0.0.1:1", "").configure({"install": "www"})
