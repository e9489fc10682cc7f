"""Measures each certificate operation: functions and files executed, call depth, and requests."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import acme_manager
from acme_manager.domain.certificates.certificate import CertificateId
from tests.bench.figures import say, table
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.fake_ca import FakeCa
from tests.unit.server.issuance.harness import open_test_issuer
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, certificate_params, open_harness

_OURS = str(Path(acme_manager.__file__).parent)
_READS = ("get", "list", "list_versions")
_WRITES = ("put", "delete", "destroy_versions", "purge")


class _Counting(MemoryStorage):
    """Counts the requests by name."""

    def __init__(self) -> None:
        super().__init__(FixedClock())
        self.calls: Counter[str] = Counter()

    def __getattribute__(self, name: str) -> Any:
        if name in (*_READS, *_WRITES):
            self.calls[name] += 1
        return super().__getattribute__(name)


async def bench_journeys() -> None:
    """Print the figures of one certificate's life, on a node in memory."""
    ca = FakeCa(today=NOW)
    storage = _Counting()
    rows = list[tuple[str, ...]]()

    @contextmanager
    def journey(title: str) -> Iterator[None]:
        ran = set[CodeType]()
        deepest = 0
        before = storage.calls.copy()
        requests_before = len(ca.requests)

        def see(frame: FrameType | None, event: str, _argument: object) -> None:
            nonlocal deepest
            if event != "call" or frame is None or not frame.f_code.co_filename.startswith(_OURS):
                return
            ran.add(frame.f_code)
            depth = 0
            while frame is not None:
                depth += frame.f_code.co_filename.startswith(_OURS)
                frame = frame.f_back
            deepest = max(deepest, depth)

        sys.setprofile(see)
        try:
            yield
        finally:
            sys.setprofile(None)
        calls = storage.calls - before
        files = len({code.co_filename for code in ran})
        figures = (
            len(ran),
            files,
            deepest,
            sum(calls[method] for method in _WRITES),
            sum(calls[method] for method in _READS),
        )
        rows.append((title, *map(str, figures), str(len(ca.requests) - requests_before)))

    async with open_test_issuer(ca) as issuer, open_harness(storage, ca=issuer) as harness:  # type: ignore[arg-type]
        certificates = harness.certificates
        await certificates.request(ALICE, certificate_params(domain="first.example"))  # registers the account
        with journey("a new certificate"):
            await certificates.request(ALICE, certificate_params())
        with journey("its renewal"):
            await certificates.renew(CertificateId("alice", "test", "example.com"), "a bench")
        with journey("other labels"):
            await certificates.update(ALICE, certificate_params(labels="env=prod"))
        with journey("another name, the old one revoked"):
            await certificates.update(ALICE, certificate_params(san="www.example.com", labels="env=prod", revoke=True))
        with journey("deletion with revocation"):
            await harness.removal.delete(CertificateId("alice", "test", "example.com"), revoke=True)
    say("journeys: what runs of our own code, and what is asked of others")
    say(table([("", "functions", "files", "deepest", "writes", "reads", "to the CA"), *rows]))
