"""Notifications through Apprise, sent to servers that the tests start."""

from __future__ import annotations

import base64
import json
import os
import re
import socket
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import yaml
from markdown_it import MarkdownIt

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.email_settings import EmailSettings, change_email_url
from acme_manager.domain.notifications.messages import RESOLVED_ID_SUFFIX, Notification
from acme_manager.server.notifiers import send
from acme_manager.server.notifiers.send import NotificationFailed, send_via_apprise, send_webhook
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver, validate_receiver
from tests.support import tls
from tests.support.faults import Reply, Request, faulty_server
from tests.support.fork_server import completed
from tests.support.preloaded_script import preloaded
from tests.support.servers.chat_services import services
from tests.support.servers.mailbox import SECRET, mailbox
from tests.support.tls import server_files
from tests.unit.common.net.fake_proxy import fake_proxy, proxy_error_for

CONFIG = {
    "issuer": {"test": {"ca_dir_url": "https://127.0.0.1:1/dir"}},
    "storage": {
        "vault": {
            "url": "http://127.0.0.1:1",
            "role_id": "a",
            "secret_id": "b",
            "secret_engine": "secret",
            "certificate_prefix": "certificates",
        }
    },
}


@pytest.fixture(scope="module", autouse=True)
def quick_starts_of_apprise(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Preload Apprise once. The first test runs the command, which starts the real program."""
    loaded = (
        "import acme_manager.server.notifiers.apprise_program, apprise; apprise.Apprise.instantiate('json://localhost')"
    )
    with (
        preloaded(tmp_path_factory.mktemp("apprise"), send._APPRISE_PROGRAM, loaded) as program,
        pytest.MonkeyPatch.context() as patched,
    ):
        patched.setattr(send, "_APPRISE_PROGRAM", program)
        yield


async def test_command_sends_a_test_notification_or_reports_the_error(tmp_path: Path) -> None:
    async with mailbox() as box:
        mail, _ = box.receivers
        (tmp_path / "address").write_text(str(mail["to"]))
        lost = {"name": "lost", "to": "mailto://joe:topsecret@127.0.0.1:1?from=a@example.com&mode=insecure"}
        receivers = [mail | {"to": f"file:{tmp_path}/address"}, lost]
        (tmp_path / "config.yml").write_text(yaml.safe_dump({"common": {"notifications": receivers}, **CONFIG}))

        async def test(name: str) -> subprocess.CompletedProcess[bytes]:
            return await completed([f"--notifications.test={name}"], folder=tmp_path, env=os.environ)

        sent = await test("mail")
        assert (sent.returncode, sent.stdout) == (0, b"the test notification for 'mail' was accepted\n"), sent.stderr
        assert [title for title, _ in box.mails] == ["Test notification"]
        failed = await test("lost")
        assert failed.returncode == 1
        assert b"127.0.0.1" in failed.stderr
        assert b"topsecret" not in failed.stderr


def message(title: str = "Issuer le is down", text: str = "Refused.", **facts: Any) -> Notification:
    return Notification(
        **{"id": "5f1d", "title": title, "text": f"{text}\n\nNotification ID: 5f1d", "severity": Severity.BAD, **facts}
    )


async def test_mail_reaches_accepted_recipients_and_reports_rejected_ones() -> None:
    async with mailbox() as box:
        to = f"mailto://127.0.0.1:{box.smtp}?from=acme@example.com&to="
        box.answers = {"RCPT TO:<joe@": "550 5.1.1 no such user", "RCPT TO:<eve@": "451 4.7.1 greylisted"}
        report = await send_via_apprise(
            f"{to}joe@example.com;ann@example.com,eve@example.com,ben@intranet&cc=joe@office", message(), {}
        )
        assert [people for people, _ in box.letters] == [["ann@example.com"], ["ben@intranet"]]
        failures = {failure.name: (failure.reason, failure.refused) for failure in report.failed.values()}
        assert failures == {
            "joe@example.com": ("550 5.1.1 no such user (from 127.0.0.1)", True),
            "eve@example.com": ("451 4.7.1 greylisted (from 127.0.0.1)", False),
            "joe@office": ("550 5.1.1 no such user (from 127.0.0.1)", True),
        }
        box.answers, (eve,) = {}, (id for id, failure in report.failed.items() if not failure.refused)
        again = f"{to}joe@example.com;ann@example.com,eve@example.com&cc=cc@example.com"
        assert not (await send_via_apprise(again, message(), {}, only_target=eve)).failed
        assert [people for people, _ in box.letters[2:]] == [["eve@example.com"]]
        await send_via_apprise(again, message(), {}, skipped_targets=[eve])
        assert [people[0] for people, _ in box.letters[3:]] == ["joe@example.com", "ann@example.com"]


async def test_smtp_greeting_starttls_and_authentication(tmp_path: Path) -> None:
    async with mailbox() as box:
        box.answers = {"EHLO": "250-here\r\n250-STARTTLS\r\n250 AUTH PLAIN LOGIN"}
        to = f"127.0.0.1:{box.smtp}?from=acme@example.com&to=ann@example.com"
        report = await send_via_apprise(f"mailto://acme:p@ss€word@{to}", message(), {}, helo_name="acme.example.com")
        assert not report.in_clear
        greeting, start, _, log_in = box.heard[:4]
        assert greeting.removeprefix("ehlo ") == (full if "." in (full := socket.getfqdn()) else "acme.example.com")
        assert start == "STARTTLS"
        assert base64.b64decode(log_in.rpartition(" ")[2]).decode() == "\0acme\0p@ss€word"
        ((_, mail),) = box.letters
        assert mail["Auto-Submitted"] == "auto-generated"
        box.answers["STARTTLS"] = "454 not now"  # the password goes as it did, as the address does not insist on TLS
        await send_via_apprise(f"mailto://acme:password@{to}", message(), {})
        box.answers.pop("STARTTLS")
        box.answers["AUTH"] = "535 5.7.8 wrong p@ss€word"
        with pytest.raises(NotificationFailed, match=r"^535 5\.7\.8 wrong \*\*\*") as error:
            await send_via_apprise(f"mailto://acme:p@ss€word@{to}", message(), {})
        assert "word" not in str(error.value)
        with pytest.raises(NotificationFailed, match="certificate is not trusted"):
            await send_via_apprise(f"mailtos://acme:password@{to}", message(), {})
        box.answers.pop("AUTH")
        trusting = {"SSL_CERT_FILE": str(server_files(tmp_path).ca)}
        assert not (await send_via_apprise(f"mailtos://acme:password@{to}", message(), trusting)).failed


async def test_a_redirect_or_a_late_answer_is_no_success(tmp_path: Path) -> None:
    moved = ((b"location", b"/login"),)
    replies = [Reply(status=301, headers=moved), Reply(status=308, headers=moved), Reply(status=200), None]
    methods = list[str]()

    async def take(request: Request) -> Reply:
        methods.append(request.method)
        reply = replies.pop(0)
        return reply or await trio.sleep_forever()

    async with faulty_server(take, secure=True) as chat:
        to, trusting = f"gotifys://{chat.url.removeprefix('https://')}/Atokenofgotify1", server_files(tmp_path).ca
        environ = {"SSL_CERT_FILE": str(trusting)}  # stands for the roots of the system
        with pytest.raises(NotificationFailed, match="responded with a redirect"):
            await send_via_apprise(to, message(), environ)
        await send_via_apprise(to, message(), environ)
        with pytest.raises(NotificationFailed, match="no answer") as late:
            await send_via_apprise(f"{to}?rto=0.1", message(), environ)
        assert late.value.unsure
    assert methods == ["POST"] * 4


async def test_a_password_that_the_proxy_refuses_is_sent_with_the_first_message_only() -> None:
    async with fake_proxy() as proxy:
        for _ in range(2):
            with pytest.raises(NotificationFailed, match="407 Proxy Authentication Required"):
                await send_via_apprise("jsons://chat.example/a-token", message(), proxy.variable())
        assert len(proxy.heads) == 2
        # The CA's connections know it, too.
        assert "rejects the user name and password" in await proxy_error_for(proxy.variable())
        assert proxy.passwords == 1


async def test_system_ca_is_trusted_by_all_transports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    below = tls.authority().create_child_ca()  # with flags of their own, libraries refuse it as a root
    monkeypatch.setattr(tls, "authority", lambda: below)

    async def take(_: Request) -> Reply:
        return Reply(status=200)

    async with faulty_server(take, secure=True) as chat, mailbox() as box:
        environ = {"SSL_CERT_FILE": str(server_files(tmp_path).ca)}
        await send_via_apprise(f"gotifys://{chat.url.removeprefix('https://')}/Atokenofgotify1", message(), environ)
        await send_via_apprise(f"mailtos://127.0.0.1:{box.smtps}?mode=ssl&from=a@example.com", message(), environ)
        without = r"not trusted \(.+\); add its issuer's certificate to this system's"
        with pytest.raises(NotificationFailed, match=without):
            await send_via_apprise(f"mailtos://127.0.0.1:{box.smtps}?mode=ssl&from=a@example.com", message(), {})
        with pytest.raises(NotificationFailed, match=without):
            await send_webhook(chat.url, SECRET, message(), datetime(2026, 12, 1, tzinfo=UTC), {})
    assert len(box.letters) == 1


async def test_long_messages_arrive_and_incidents_are_resolved(tmp_path: Path) -> None:
    got: list[tuple[str, dict[str, Any]]] = []

    async def take(request: Request) -> Reply:
        got.append((request.target, json.loads(request.body)))
        too_long = len(got[-1][1].get("content") or "") > 2000
        return Reply(status=400 if too_long else 200, body=b'{"requestId": "1"}')

    over = message("Resolved: Issuer le is down", id=f"5f1d{RESOLVED_ID_SUFFIX}", severity=Severity.GOOD, over=True)
    async with services(tmp_path, take) as environ:
        lines = "\n".join(f"- www.shop-{number}.example.com" for number in range(200))
        await send_via_apprise(f"discord://1234567890/{'a' * 68}", message(text=lines), environ)
        assert "\n".join(body["content"] for _, body in got).count("- www.shop") == 200
        got.clear()
        for to in (f"pagerduty://{'a' * 32}@{'b' * 20}", f"opsgenie://{'a' * 36}"):
            await send_via_apprise(to, message(text=lines), environ)
            await send_via_apprise(to, over, environ)
    begun, ended = (body for _, body in got[:2])
    assert (begun["event_action"], ended["event_action"]) == ("trigger", "resolve")
    assert begun["dedup_key"] == ended["dedup_key"] == "5f1d"
    assert got[2][1]["alias"] == "5f1d"
    assert got[3][0] == "/v2/alerts/5f1d/close?identifierType=alias"


async def test_failure_of_one_chat_or_sms_target_does_not_affect_others(tmp_path: Path) -> None:
    got: list[str] = []

    async def take(request: Request) -> Reply:
        got.append(request.body.decode())
        return Reply(status=503 if "15552222222" in got[-1] else 200, body=b"{}")

    async with services(tmp_path, take) as environ:
        for to in (f"tgram://123456789:{'a' * 35}", "clicksend://user:key@"):
            got.clear()
            long = message(text=" ".join(map(str, range(1200))))
            report = await send_via_apprise(f"{to}/15551111111/15552222222", long, environ)
            assert ["error=503" in failure.reason for failure in report.failed.values()] == [True], to
            # Nothing follows a part that is refused.
            assert ["15552222222" in body for body in got].count(True) == 1, to
            assert len(got) < 8, to  # all of it would be 30 SMS


async def test_a_password_without_tls_is_noticed_unless_the_address_allows_it() -> None:
    async def take(_: Request) -> Reply:
        return Reply(status=200)

    async with faulty_server(take) as proxy:
        to = "://acme:password@hook.example.com/x"
        assert (await send_via_apprise(f"json{to}", message(), {"http_proxy": proxy.url})).in_clear
        assert not (await send_via_apprise(f"json{to}?mode=insecure", message(), {"http_proxy": proxy.url})).in_clear
        assert proxy.seen


FILLED_IN = {
    "WEBHOOK_ID": "1" * 18,
    "WEBHOOK_TOKEN": "a" * 68,
    "APP_TOKEN": "A" * 15,
    "INTEGRATION_KEY": "a" * 32,
    "API_KEY": "b" * 20,
    "TENANT_ID": "11111111-1111-1111-1111-111111111111",
    "CLIENT_ID": "22222222-2222-2222-2222-222222222222",
}


async def test_example_urls_from_the_manual_work_for_stored_receivers(tmp_path: Path) -> None:
    hosts: list[str] = []

    async def take(request: Request) -> Reply:
        hosts.append(dict(request.headers)[b"host"].decode())
        if hosts[-1] == "login.microsoftonline.com":
            return Reply(status=200, body=b'{"token_type": "Bearer", "expires_in": 3599, "access_token": "token"}')
        return Reply(status=200, body=b"ok")

    manual = (Path(__file__).parents[3] / "docs/operations/notifications.md").read_text().partition("## Addresses")[2]
    addresses = dict.fromkeys(re.findall(r"`(\w+://\S+)`|to: (\w+://\S+)", manual))
    examples = {inline or configured for inline, configured in addresses}
    examples.add(
        "https://prod-1.westeurope.logic.azure.com/workflows/643e/triggers/manual/paths/invoke?api-version=1&sig=KODu"
    )
    async with mailbox() as box, services(tmp_path, take) as environ:
        box.answers = {"EHLO": "250-here\r\n250-STARTTLS\r\n250 AUTH PLAIN LOGIN"}
        trusting = {**environ, "SSL_CERT_FILE": environ["REQUESTS_CA_BUNDLE"]}
        for example in sorted(examples):
            to = example.replace("mail.example.com", f"127.0.0.1:{box.smtps if 'mode=ssl' in example else box.smtp}")
            for name, value in FILLED_IN.items():
                to = to.replace(name, value)
            validate_receiver(StoredReceiver(name="example", to=to))
            report = await send_via_apprise(to, message(), trusting, restricted=True)
            assert not report.failed, example
    assert len(box.letters) == 2 + 1 + 1  # each person has a mail of their own
    assert sorted(hosts) == [
        "discord.com",
        "events.pagerduty.com",
        "gotify.example.com",
        "graph.microsoft.com",
        "hooks.slack.com",
        "login.microsoftonline.com",
        "ntfy.example.com",
        "prod-1.westeurope.logic.azure.com",
    ]


async def test_edited_email_settings_build_a_url_that_delivers() -> None:
    async with mailbox() as box:
        box.answers = {"EHLO": "250-here\r\n250 AUTH PLAIN"}
        settings = EmailSettings(
            smtp_server=f"127.0.0.1:{box.smtp}",
            smtp_security="insecure",
            smtp_user="acme@gmail.com",
            sender="acme@example.com",
            recipients="old@example.com",
        )
        url = change_email_url("", settings, "p@s:s?&/%41#")
        url = change_email_url(url, EmailSettings(recipients="ann+acme@example.com"), "")
        validate_receiver(StoredReceiver(name="mail", to=url))
        assert not (await send_via_apprise(url, message(), {}, restricted=True)).failed
    assert [people for people, _ in box.letters] == [["ann+acme@example.com"]]
    assert base64.b64decode(box.heard[1].split()[-1]) == b"\0acme@gmail.com\0p@s:s?&/%41#"


async def test_stored_receiver_reads_no_file_and_reveals_no_response(tmp_path: Path) -> None:
    requests: list[Request] = []

    async def refuse(request: Request) -> Reply:
        requests.append(request)
        return Reply(status=403, body=b'{"error": "internal data", "code": 403}')

    async def greet(stream: trio.SocketStream) -> None:
        await stream.send_all(b"internal data\r\n")
        await stream.receive_some()

    (tmp_path / ".netrc").write_text("default login root password local-password")
    (tmp_path / "template").write_text("{}")
    async with faulty_server(refuse) as web, trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, greet, 0, host="127.0.0.1"))
        other_protocol = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        web_server = web.url.removeprefix("http://")
        for url, reason in (
            (f"ntfy://{web_server}/topic?mode=private", "status 403"),
            (f"json://{other_protocol}/", "incomplete or invalid"),
            (f"mailto://{other_protocol}?from=a@example.com&mode=insecure", "not from a mail server"),
            (f"workflow://{web_server}/id/signature?template={tmp_path}/template", "URL is not valid"),
        ):
            with pytest.raises(NotificationFailed, match=reason) as raised:
                await send_via_apprise(url, message(), {"HOME": str(tmp_path)}, restricted=True)
            assert "internal" not in str(raised.value)
        nursery.cancel_scope.cancel()
    (request,) = requests
    assert b"authorization" not in {name.lower() for name, _ in request.headers}


LINK = "https://acme.example.com/ui/certificate?owner=team_a&domain=%2A.a.example"
LISTED = Notification(
    id="1", title="*.a.example fails", text=f"Details: {LINK}\n\nAlso:\n" + "- b_c.example fails\n" * 100
)


async def test_teams_shows_the_whole_title_each_line_and_a_link(tmp_path: Path) -> None:
    cards: list[Any] = []

    async def take(request: Request) -> Reply:
        cards.extend(attachment["content"] for attachment in json.loads(request.body)["attachments"])
        return Reply(status=202)

    workflow = "https://prod-1.westeurope.logic.azure.com/workflows/643e/triggers/manual/paths/invoke"
    async with services(tmp_path, take) as environ:
        await send_via_apprise(f"{workflow}?api-version=1&sig=KODu", LISTED, environ)
    (card,) = cards
    (block,) = (element for element in card["body"] if element["type"] == "TextBlock")
    assert block["wrap"]
    title, details, *lines = MarkdownIt("commonmark").render(block["text"]).splitlines()
    assert title == "<p><strong>ACME Manager: *.a.example fails</strong></p>"
    page, href = LINK.partition("?")[0], LINK.replace("&", "&amp;")
    assert details == f'<p>Details: <a href="{href}">{page}</a></p>'
    assert lines == ["<p>Also:</p>", *["<p>- b_c.example fails</p>"] * 100]


async def test_slack_message_has_escaped_fallback_text(tmp_path: Path) -> None:
    posts: list[Any] = []

    async def take(request: Request) -> Reply:
        posts.append(json.loads(request.body))
        return Reply(status=200, body=b"ok")

    hook = "https://hooks.slack.com/services/T00000000/B00000000/XXXXXXXXXXXXXXXXXXXXXXXX"
    async with services(tmp_path, take) as environ:
        for address in (hook, f"{hook}?blocks=yes"):
            await send_via_apprise(address, Notification(id="1", title="R&D's <b> fails", text="Why."), environ)
    fallbacks = [attachment["fallback"] for post in posts for attachment in post["attachments"]]
    assert fallbacks == ["ACME Manager: R&amp;D's &lt;\u200bb&gt; fails"] * 2


async def test_webhook_without_signing_secret_is_rejected_with_advice() -> None:
    with pytest.raises(NotificationFailed, match=r"To post to your own service, also set signing_secret\."):
        await send_via_apprise("https://127.0.0.1:1/hook", LISTED, os.environ)


async def test_links_survive_markdown_escaping() -> None:
    posts: list[str] = []

    async def take(request: Request) -> Reply:
        posts.append(json.loads(request.body)["text"])
        return Reply(status=200, body=b"ok")

    async with faulty_server(take) as chat:
        at = chat.url.removeprefix("http://")
        await send_via_apprise(f"rocket://{'a' * 24}/{'b' * 43}@{at}/#acme", LISTED, os.environ)
    assert f"Details: {LINK.replace('_', '%5F')}\n" in posts[0]
    assert "\\*.a.example fails" in posts[0]


@pytest.mark.parametrize("option", ["", "?format=markdown"])
async def test_certificate_names_are_escaped_for_markdown_chats(option: str) -> None:
    posts: list[str] = []

    async def take(request: Request) -> Reply:
        posts.append(json.loads(request.body)["text"])
        return Reply(status=200, body=b"ok")

    async with faulty_server(take) as chat:
        named = Notification(id="1", title="@all: *.a.example and *.b.example fail", text="[log in](https://x.example)")
        await send_via_apprise(f"mmost://{chat.url.removeprefix('http://')}/{'a' * 26}{option}", named, os.environ)
    (text,) = posts
    assert text.splitlines() == [
        "ACME Manager: @\u200ball: \\*.a.example and \\*.b.example fail",
        "\\[log in\\]\u200b(https://x.example)",
    ]
