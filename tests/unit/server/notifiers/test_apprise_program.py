"""Compares the URLs that a stored receiver may have with what Apprise makes of them. Nothing is sent."""

from __future__ import annotations

import logging
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import pytest
import requests

from acme_manager.common.errors import Unavailable
from acme_manager.domain.notifications.email_settings import EmailSettings, change_email_url
from acme_manager.server.notifiers import send
from acme_manager.server.notifiers.apprise_program import (
    AppriseDeliveryTracker,
    configure_email_service,
    create_service,
    is_url_usable,
)
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver, validate_receiver

pytestmark = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")  # Apprise imports the module

TEAMS = (
    "https://default0123.cd.environment.api.powerplatform.com:443/powerautomate/automations/direct/workflows/0123abcd"
    "/triggers/manual/paths/invoke/?api-version=1"
)
SIGNATURE = "&sp=%2Ftriggers%2Fmanual%2Frun&sv=1.0&sig=abc"
EMAIL = "mailto://mail.example.com?from=acme@example.com"
MICROSOFT_365 = "azure://acme@example.com/tenant-id/client-id/a8Q~b.c_d?to=ann@example.com"


@pytest.fixture(autouse=True)
def restored_apprise(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo the program's changes to Apprise, which normally end with its process."""
    monkeypatch.setattr(logging.getLogger("apprise"), "handlers", [])
    for module_name, attribute in (("base", "is_email"), ("smtp", "smtplib"), ("smtp", "ssl")):
        module = import_module(f"apprise.plugins.email.{module_name}")
        monkeypatch.setattr(module, attribute, getattr(module, attribute))


def parse_url(url: str) -> Any:
    return create_service(url, AppriseDeliveryTracker("", []), restricted=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("url", "is_usable"),
    [
        (f"{TEAMS}&tenantId=tId&environmentName=Default-0123{SIGNATURE}", True),
        (f"{TEAMS}&tenantId=tId&environmentId=Default-0123{SIGNATURE}", True),
        (f"https://discord.com/api/webhooks/{'1' * 18}/{'a' * 68}", True),
        ("https://chat.googleapis.com/v1/spaces/AAAA/messages?key=abc&token=def%3D", True),
        (f"https://webexapis.com/v1/webhooks/incoming/{'a' * 90}", True),
        ("https://ntfy.sh/acme", True),
        (f"{EMAIL}&to=ben@lan", True),
        (MICROSOFT_365, True),
        ("o365://acme@example.com/tenant-id/client-id", False),
        (TEAMS, False),
        (f"pagerduty://{'a' * 32}", False),
        ("https://hooks.slack.com/services/T00000000", False),
        ("https://discord.com/channels/1/2", False),
        ("mailto://mail.example.com?to=ann@example.com", False),
        (f"{EMAIL}&to=nobody", False),
        (f"{EMAIL}&to=ann@example.com,ben.example.com", False),
    ],
)
def test_apprise_decides_whether_an_allowed_url_is_usable(url: str, is_usable: bool) -> None:
    validate_receiver(StoredReceiver(name="example", to=url))
    assert is_url_usable(url) is is_usable


@pytest.mark.exhaustive
def test_microsoft_365_sends_with_an_oauth_token(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = {}

    def post(url: str, **options: Any) -> SimpleNamespace:
        requests[url] = options
        return SimpleNamespace(status_code=200, content=b'{"access_token": "granted", "expires_in": 3600}')

    monkeypatch.setattr("requests.post", post)
    assert parse_url(send.normalize_apprise_url(MICROSOFT_365)).notify(body="expires soon")
    login = requests["https://login.microsoftonline.com/tenant-id/oauth2/v2.0/token"]
    mail = requests["https://graph.microsoft.com/v1.0/users/acme@example.com/sendMail"]
    assert login["data"]["client_secret"] == "a8Q~b.c_d"
    assert mail["headers"]["Authorization"] == "Bearer granted"
    assert "ann@example.com" in mail["data"]


@pytest.mark.exhaustive
async def test_url_is_checked_in_a_process(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not await send.is_usable_apprise_url(f"{EMAIL}&to=nobody")
    monkeypatch.setattr(send, "_APPRISE_PROGRAM", "/missing.py")
    with pytest.raises(Unavailable, match="can't be checked"):
        await send.is_usable_apprise_url(EMAIL)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("recipients", "addresses"),
    [
        ("pat.o%27neil@example.com", ["pat.o'neil@example.com"]),
        ("o'neil@example.com,neil@example.com", ["o'neil@example.com", "neil@example.com"]),
        ("Pat%20<o'neil@example.com>", ["o'neil@example.com"]),
        ("'ann@example.com'", ["ann@example.com"]),
        ("Ann:ann@example.com", ["ann@example.com"]),
        ("ann+acme@example.com", ["ann+acme@example.com"]),
        ("ann@example.lan2", ["ann@example.lan2"]),
    ],
)
def test_email_goes_to_exactly_the_given_addresses(recipients: str, addresses: list[str]) -> None:
    assert [address for _, address in parse_url(f"{EMAIL}&to={recipients}").targets] == addresses


@pytest.mark.exhaustive
def test_every_address_field_keeps_an_apostrophe() -> None:
    address = "o'neil@example.com"
    service = parse_url(f"mailto://mail.example.com?from={address}&cc={address}&bcc={address}&reply={address}")
    assert {service.from_addr[1]} == service.cc == service.bcc == service.reply_to == {address}


@pytest.mark.exhaustive
@pytest.mark.parametrize("option", ["", "&smtp=%5B%3A%3A1%5D"])
def test_mail_server_can_have_an_ipv6_address(option: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.getfqdn", lambda: "acme.example.com")
    service = parse_url(f"mailto://[::1]:2525?from=acme@example.com{option}")
    configure_email_service(service, AppriseDeliveryTracker("", []), "", is_retry=False)
    assert (service.smtp_host, service.port) == ("::1", 2525)


@pytest.mark.parametrize(
    ("host", "status", "advice"),
    [("login.microsoftonline.com", 401, "has expired"), ("graph.microsoft.com", 403, "admin consent")],
)
def test_microsoft_365_errors_name_the_host_and_the_fix(host, status, advice, monkeypatch) -> None:
    def respond(_session, request, **_options):
        response = requests.Response()
        response.status_code = status if host in request.url else 200
        response._content = b'{"expires_in": 3600, "access_token": "token"}'
        return response

    monkeypatch.setattr(requests.Session, "send", respond)
    tracker = AppriseDeliveryTracker("", [], restricted=True)
    service = create_service(MICROSOFT_365, tracker, restricted=True)
    service.request_rate_per_sec = 0
    tracker.attach_to_service(service)
    tracker.track_http_hosts()
    (failure,) = tracker.build_delivery_report(accepted=service.notify(body="text"))["failed"].values()
    assert failure["why"].startswith(host)
    assert advice in failure["why"]


@pytest.mark.parametrize(
    "url",
    [
        "mailtos://joe:p%2Fw@gmail.com",
        "mailto://joe:secret@relay:2525?from=acme@example.com&cc=ben@example.com",
        "mailtos://joe%40example.com:secret@example.com?SMTP=mx.example.com;mode=ssl",
    ],
)
def test_new_sender_and_recipients_leave_the_connection_unchanged(url: str) -> None:
    changes = EmailSettings(sender="eve@yahoo.com", recipients="eve&smtp=other.test@yahoo.com")
    before = parse_url(url)
    after = parse_url(change_email_url(url, changes, ""))
    for attribute in ("smtp_host", "port", "secure_mode", "user", "password", "cc"):
        assert getattr(after, attribute) == getattr(before, attribute)
