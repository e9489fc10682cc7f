"""Decides which URLs a notification receiver may have if it is added through the web UI or the API.

Whoever edits `config.yml` controls the machine, but an administrator of the web UI doesn't. Some Apprise services run
programs or use local devices, and some options read files, fetch URLs or set headers. Therefore only services and
options that are known to do none of this are allowed. Error messages never quote the URL, which is a secret.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable
from urllib.parse import parse_qs, unquote, urlsplit

from acme_manager.common.errors import InvalidRequest

MAX_URL_CHARACTERS = 2000


class ReceiverType(enum.StrEnum):
    """The kind of service that a receiver sends to."""

    SLACK = "slack"
    TEAMS = "teams"
    EMAIL = "email"
    PAGERDUTY = "pagerduty"
    WEBHOOK = "webhook"
    APPRISE = "apprise"


MICROSOFT_365_SCHEMES = frozenset({"azure", "o365"})  # email through Microsoft Graph, with an OAuth login
ALLOWED_SCHEMES = frozenset(
    {
        *("mailto", "mailtos", "json", "jsons", "slack", "workflow", "workflows", "discord", "gchat", "tgram"),
        *("mmost", "mmosts", "rocket", "rockets", "zulip", "webex", "wxteams", "ntfy", "ntfys", "gotify", "gotifys"),
        *("pover", "twilio", "pagerduty", "opsgenie", "jira", "splunk", "victorops", "signl4", "pagertree"),
        *MICROSOFT_365_SCHEMES,
    }
)
# Options in the URLs that Teams and Google Chat hand out.
_NATIVE_URL_OPTIONS = frozenset({"tenantid", "environmentid", "environmentname", "key", "threadkey"})
ALLOWED_OPTIONS = frozenset(
    {
        *("from", "to", "cc", "bcc", "reply", "name", "smtp", "user", "pass", "mode", "auth", "verify"),
        *("token", "apikey", "integrationkey", "region", "api-version", "sp", "sv", "sig", "pa", "route", "routeid"),
        *("channel", "channels", "team", "thread", "topic", "botname", "footer", "image", "silent", "sound"),
        *("action", "priority", "severity", "urgency", "source", "group", "class", "component", "tags"),
        *("format", "overflow"),
        *_NATIVE_URL_OPTIONS,
    }
)
_SLACK_URL = re.compile(r"https://hooks\.slack(-gov)?\.com/(services|workflows|triggers)/", re.IGNORECASE)
_TEAMS_URL = re.compile(
    r"https://[\w.-]+\.(logic\.azure\.[a-z]+|(power|apps)platform(\.[a-z0-9-]+)+)(:\d+)?/", re.IGNORECASE
)
_OTHER_NATIVE_URL = re.compile(
    r"https://(discord(app)?\.com|chat\.googleapis\.com|webexapis\.com|api\.ciscospark\.com|ntfy\.sh)/", re.IGNORECASE
)
_EXPECTED_URLS = {
    ReceiverType.SLACK: "the URL of an incoming webhook, which starts with https://hooks.slack.com/services/",
    ReceiverType.TEAMS: "the https:// URL of a workflow that posts to a channel when a webhook request is received",
    ReceiverType.EMAIL: "a URL such as mailtos://USER:PASSWORD@mail.example.com?from=ADDRESS&to=ADDRESS",
    ReceiverType.PAGERDUTY: "a URL such as pagerduty://INTEGRATION_KEY@unused",
}


def guess_receiver_type(url: str) -> ReceiverType:
    """Return the type of a receiver that sends to an Apprise URL."""
    scheme = _get_scheme(url)
    if scheme == "slack" or _SLACK_URL.match(url):
        return ReceiverType.SLACK
    if scheme in {"workflow", "workflows"} or _TEAMS_URL.match(url):
        return ReceiverType.TEAMS
    if scheme in {"mailto", "mailtos"}:
        return ReceiverType.EMAIL
    return ReceiverType.PAGERDUTY if scheme == "pagerduty" else ReceiverType.APPRISE


def describe_destination(url: str) -> str:
    """Describe a receiver's URL without secrets: its storage location, its email recipients or its scheme."""
    scheme, _, rest = url.partition("://")
    if not scheme.startswith("mailto") or not rest:
        return scheme
    return f"email to {', '.join(parse_qs(rest.partition('?')[2]).get('to', ['the sender']))}"


def validate_receiver_url(receiver_type: ReceiverType, url: str) -> None:
    """Raise InvalidRequest unless a URL fits the type, and is allowed. Pass Apprise URLs in their normalized form."""
    if len(url) > MAX_URL_CHARACTERS or not url.isprintable() or " " in url:
        raise _build_url_error(f"must have at most {MAX_URL_CHARACTERS} characters, and no spaces or line breaks")
    if receiver_type is ReceiverType.WEBHOOK:
        if not _is_http_url(url):
            raise _build_url_error("must be a URL such as https://hooks.example.com/acme")
        return
    guessed_type = guess_receiver_type(url)
    if receiver_type not in {ReceiverType.APPRISE, guessed_type}:
        raise _build_url_error(f"must be {_EXPECTED_URLS[receiver_type]}")
    is_allowed_service = _get_scheme(url) in ALLOWED_SCHEMES or _OTHER_NATIVE_URL.match(url)
    if guessed_type is ReceiverType.APPRISE and not is_allowed_service:
        raise _build_url_error(
            f"must start with one of these schemes, followed by ://: {', '.join(sorted(ALLOWED_SCHEMES))}. For an "
            "https:// URL of your own, choose the type webhook. Add any other service to config.yml"
        )
    if not are_options_allowed(_list_option_names(url)):
        raise _build_url_error(
            "has an option that only a receiver in config.yml may use. In a password, write ? as %3F and & as %26. "
            f"The allowed options are: {', '.join(sorted(ALLOWED_OPTIONS))}"
        )


def are_options_allowed(names: Iterable[str]) -> bool:
    """Return True if all of these options of an Apprise URL are allowed."""
    return all(name.lower() in ALLOWED_OPTIONS for name in names)


def build_unusable_url_error(url: str) -> InvalidRequest:
    """Return the error for an allowed URL that Apprise can't send to."""
    expected = _EXPECTED_URLS.get(guess_receiver_type(url), "a URL in the form that Apprise documents for the service")
    return _build_url_error(
        f"can't be used, because a key, the sender or a recipient is missing or invalid. Expected: {expected}"
    )


def _list_option_names(url: str) -> list[str]:
    options = re.split(r"[&;]", url.partition("?")[2])
    return [unquote(option.partition("=")[0]).lower() for option in options if option]


def _get_scheme(url: str) -> str:
    scheme, _, rest = url.partition("://")
    return scheme.lower() if rest else ""


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in {"http", "https"} and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def _build_url_error(problem: str) -> InvalidRequest:
    return InvalidRequest(f"invalid 'url' parameter: the URL {problem}", "url")
