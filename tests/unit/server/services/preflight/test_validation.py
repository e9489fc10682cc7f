from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig, Plugin
from acme_manager.common.errors import LEADER_LOG_HINT, HookFailed, IssuerUnavailable, OrderRejectedByHook
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.orders.causes import FailureRecovery, classify_issuance_error
from tests.fakes.ca import MemoryCa
from tests.fakes.plugins import plugin
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, FixedClock, Harness, certificate_params, open_harness


class Notes:
    """Validation hooks that record their input, and that they ran before any order."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.file = folder, folder / "notes"
        self.file.touch()

    def hook(self, name: str, body: str = "") -> Plugin:
        script = f'echo "{name} $# $*" >>"$NOTES"\n{body}'
        return plugin(self.folder, script, name, type="hook", env={"NOTES": str(self.file), "KEY": "planted"})

    @property
    def lines(self) -> list[str]:
        return self.file.read_text().splitlines()


@pytest.fixture
def notes(tmp_path: Path) -> Notes:
    return Notes(tmp_path)


@asynccontextmanager
async def harness_with(*plugins: Plugin, **options: object) -> AsyncIterator[Harness]:
    async with open_harness(common=CommonConfig(plugins=plugins), **options) as harness:  # type: ignore[arg-type]
        yield harness


@pytest.mark.exhaustive
async def test_hooks_run_in_order_before_each_order_with_names_issuer_and_challenge(notes: Notes) -> None:
    dns = plugin(notes.folder, "exit 1", "dns")
    async with harness_with(notes.hook("first"), dns, notes.hook("second")) as harness:
        first = await harness.certificates.request(
            ALICE, certificate_params(san="*.b.example.com", dns_challenge="any")
        )
        expected_call = "3 example.com,*.b.example.com test dns"
        assert notes.lines == [f"first {expected_call}", f"second {expected_call}"]
        await harness.certificates.renew(first.certificate.id, "it is time")
        await harness.certificates.update(ALICE, certificate_params(san="c.example.com", http_challenge="kvring"))
        assert notes.lines[2::2] == [f"first {expected_call}", "first 3 example.com,c.example.com test http"]
        call_count = len(notes.lines)
        await harness.certificates.update(
            ALICE, certificate_params(san="c.example.com", http_challenge="kvring", labels="a=b")
        )
        await harness.removal.delete(first.certificate.id, revoke=True)
        assert len(notes.lines) == call_count


async def test_hook_refusal_stops_the_request_before_anything_is_spent_or_written(notes: Notes) -> None:
    refusing = notes.hook("no", 'echo "out planted"; echo "planted: not on a friday" >&2; exit 4')
    async with harness_with(refusing, notes.hook("later")) as harness:
        with capture_logs() as logs, pytest.raises(OrderRejectedByHook) as caught:
            await harness.certificates.request(ALICE, certificate_params())
        assert str(caught.value) == (
            "the certificate was not ordered: the pre-issuance hook 'no' rejected the order with exit code 4; "
            f"{LEADER_LOG_HINT}"
        )
        assert notes.lines == ["no 3 example.com test http"]
        assert harness.ca.requests == []
        assert harness.budgets.get_ledger("test") == {}
        assert await harness.storage.list("") == []
        (line,) = [line for line in logs if line["event"] == "plugin ended"]
        assert (line["log_level"], line["stderr"]) == ("warning", "****: not on a friday")
        assert "planted" not in str(logs)


async def test_unavailable_hook_refuses_the_request(notes: Notes) -> None:
    hook = notes.hook("changed")
    hook.path.write_text("#!/bin/sh\n# another\n")
    async with harness_with(hook) as harness:
        with pytest.raises(HookFailed, match=r"plugin 'changed' was not run: .* does not match its checksum"):
            await harness.certificates.request(ALICE, certificate_params())
        assert harness.ca.requests == []


async def test_resumed_order_is_not_validated_again(notes: Notes) -> None:
    storage, common = MemoryStorage(FixedClock()), CommonConfig(plugins=(notes.hook("first"),))

    async def away(step: str) -> None:
        if step == "validate":
            raise IssuerUnavailable("the CA is away")

    async with open_harness(storage, before=away, common=common) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
        assert len(notes.lines) == 1
    async with open_harness(storage, common=common) as harness:
        await harness.certificates.wait_for_order(CertificateId("alice", "test", "example.com"))
        assert (len(harness.ca.issued), len(notes.lines)) == (1, 1)


async def test_fallback_issuer_is_validated_under_its_own_name(notes: Notes) -> None:
    async def away(step: str) -> None:
        raise IssuerUnavailable("the CA answers 503")

    async with harness_with(notes.hook("first"), ca=MemoryCa(away), fallback={"second": MemoryCa()}) as harness:
        await harness.certificates.request(ALICE, certificate_params())
    assert [line.split()[3] for line in notes.lines] == ["test", "second"]


def test_hook_refusal_requires_manual_action() -> None:
    cause = classify_issuance_error(OrderRejectedByHook("not ordered: plugin 'no' rejected it with exit code 4"))
    assert (cause.name, cause.cure, cause.counted) == ("hook", FailureRecovery.PERSON, True)
