"""Notification payloads, and the error messages of failed notifications."""

from __future__ import annotations

import httpx
import pytest
from markdown_it import MarkdownIt

from acme_manager.server.notifiers.apprise_program import escape_markdown, neutralize_mentions_and_links
from acme_manager.server.notifiers.send import (
    NotificationFailed,
    compute_webhook_signature,
    describe_http_error,
    mask_url_secrets,
)


@pytest.mark.parametrize(
    ("url", "message", "masked"),
    [
        ("mailto://joe:pass%20word@mail.test", "no pass word for joe at mail.test", "no *** for joe at mail.test"),
        ("ntfy://joe:p@ss.word@ntfy.test/x", "ntfy.test, ss.word: no", "ntfy.test, ***: no"),
        ("ntfy://secret-topic", "secret-topic: no", "***: no"),
        ("mailto://mail.example.com?to=ann@example.com", "mail.example.com: refused", "mail.example.com: refused"),
        ("mailto://joe:mx.a.test1@a.test?smtp=mx.a.test", "mx.a.test: mx.a.test1", "mx.a.test: ***"),
        ("json://joe:p/a@ss.word/x", "can't find ss.word", "can't find ***"),
        ("tgram://123456:secret/chat", "can't load tgram://123456:secret/chat", "can't load tgram://***:***/***"),
        ("slack://T1JJ3T3L2/A1BRTD4JD", "T1JJ3T3L2 is refused", "*** is refused"),
        ("https://h.test/hooks/abcdef?key=topsecret", "h.test: topsecret", "h.test: ***"),
    ],
)
def test_errors_have_no_part_of_an_address_that_may_be_secret(url: str, message: str, masked: str) -> None:
    assert mask_url_secrets(message, url) == masked


def test_the_signature_is_that_of_standard_webhooks() -> None:
    # The example of the specification's libraries.
    body = b'{"test": 2432232314}'
    secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
    expected = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
    assert compute_webhook_signature(secret, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, body) == expected


def test_invalid_secret_error_explains_how_to_generate_one() -> None:
    with pytest.raises(NotificationFailed, match="openssl rand"):
        compute_webhook_signature("whsec_no base64", "id", 0, b"")


NAMES = (
    "*.a.example and *.b.example",
    "_acme-challenge._tcp.example",
    "[log in](https://x.example)",
    "[log in]\\(https://x.example)",
    "**bold** ~~gone~~ `code` ||hidden||",
    "# heading",
    "- item",
    "> quote",
    "<https://x.example|log in>",
    "<b>x</b> <!channel> <@U123>",
    "@everyone, (@here) @**all** <@&123>",
)


@pytest.mark.parametrize("name", NAMES)
def test_names_are_escaped_for_markdown(name: str) -> None:
    blocks = (
        MarkdownIt("commonmark", {"html": False})
        .enable("strikethrough")
        .parse(escape_markdown(neutralize_mentions_and_links(name)))
    )
    assert [token.type for token in blocks] == ["paragraph_open", "inline", "paragraph_close"]
    parts = blocks[1].children or []
    assert {token.type for token in parts} <= {"text", "text_special"}
    assert "".join(token.content for token in parts).replace("\u200b", "") == name


@pytest.mark.parametrize("name", ["@everyone", "(@here)", "<!channel>", "<@U123>", "<users/all>", "[a](https://b)"])
def test_mentions_and_markup_are_neutralized_in_names(name: str) -> None:
    assert name.strip("()") not in neutralize_mentions_and_links(name)


def test_slack_link_syntax_is_not_rendered_by_mattermost() -> None:
    assert (
        escape_markdown(neutralize_mentions_and_links("<https://x.example|log in>"))
        == "<\u200bhttps://x.example\\|log in>"
    )


def test_addresses_stay_as_they_are() -> None:
    message = (
        "Details: https://acme.example.com/ui/certificate?owner=a_b&name=*.example.com, ask joe@example.com, 1 < 2"
    )
    assert escape_markdown(neutralize_mentions_and_links(message)) == message


def test_closed_connection_is_described_in_words() -> None:
    assert "closed the connection" in describe_http_error(
        httpx.RemoteProtocolError("Server disconnected"), "the webhook"
    )
