"""Signatures against the examples that AWS documents ("Signature Calculations for the Authorization Header")."""

from __future__ import annotations

from datetime import UTC, datetime

import botocore.session
import httpx
import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.config.http_stores import S3Config
from acme_manager.common.errors import ChallengeFailed
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.http01.s3 import (
    S3ChallengeStore,
    S3Credentials,
    apply_s3_defaults,
    escape_s3_path,
    sign_s3_request,
)

KEY = S3Credentials("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY")
AT = datetime(2013, 5, 24, tzinfo=UTC)
HOST = "examplebucket.s3.amazonaws.com"


def signature(method: str, path: str, headers: dict[str, str], body: bytes = b"") -> str:
    sent = sign_s3_request(
        method, HOST, escape_s3_path(path), headers, body, region="us-east-1", credentials=KEY, at=AT
    )
    return sent["authorization"].rpartition("Signature=")[2]


def test_get_with_a_range() -> None:
    expected = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"
    assert signature("GET", "/test.txt", {"Range": "bytes=0-9"}) == expected


def test_put_of_an_object_with_a_character_that_is_escaped() -> None:
    headers = {"Date": "Fri, 24 May 2013 00:00:00 GMT", "x-amz-storage-class": "REDUCED_REDUNDANCY"}
    expected = "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd"
    assert signature("PUT", "/test$file.text", headers, b"Welcome to Amazon S3.") == expected


def test_a_session_token_is_sent_and_signed_and_no_secret_is_shown() -> None:
    session = S3Credentials("id", "the secret", "the token")
    sent = sign_s3_request("GET", HOST, "/", {}, b"", region="eu-central-1", credentials=session, at=AT)
    assert sent["x-amz-security-token"] == "the token"
    assert "x-amz-security-token" in sent["authorization"]
    assert "secret" not in f"{session!r}{sent}"
    assert "the token" not in repr(session)


def test_every_region_of_aws_has_its_own_endpoint() -> None:
    for partition in botocore.session.get_session().get_data("partitions")["partitions"]:
        for region in (name for name in partition["regions"] if not name.startswith("aws-")):
            expected = f"https://s3.{region}.{partition['outputs']['dnsSuffix']}"
            assert apply_s3_defaults(S3Config(bucket="b", region=region), {}).endpoint == expected


@pytest.mark.parametrize(
    ("statuses", "stored", "seconds"),
    [
        ([503, 500, 200], True, 1.5),
        ([503, 503, 503, 503], False, 3.5),
        ([403], False, 0),
    ],
)
async def test_overloaded_store_is_retried(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, statuses: list[int], stored: bool, seconds: float
) -> None:
    remaining = iter(statuses)
    document = "<Error><Code>SlowDown</Code></Error>"
    transport = httpx.MockTransport(lambda _: httpx.Response(next(remaining), text=document))
    monkeypatch.setattr("acme_manager.server.http01.s3.ProxyAwareHttpTransport", lambda *_, **__: transport)
    environ = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
    store = S3ChallengeStore(config=apply_s3_defaults(S3Config(bucket="b"), {}), environ=environ, clock=SystemClock())
    before = trio.current_time()
    if stored:
        await store.put_response("token", "answer")
    else:
        with pytest.raises(ChallengeFailed, match=f"status {statuses[-1]} SlowDown"):
            await store.put_response("token", "answer")
    assert list(remaining) == []
    assert trio.current_time() - before == pytest.approx(seconds)
