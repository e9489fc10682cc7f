"""Reads and changes single settings in the URL of an email receiver. All other parts of the URL stay as they are.

Pass URLs in their normalized form.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from urllib.parse import quote, unquote

import attrs

from acme_manager.domain.notifications.receiver_urls import MICROSOFT_365_SCHEMES
from acme_manager.domain.text.validation_errors import ValidationErrorCollector

_SERVER_PATTERN = r"(?P<host>[A-Za-z0-9._-]+|\[[0-9A-Fa-f:]+\])(?P<port>:[0-9]{1,5})?"
_SMTP_SERVER = re.compile(_SERVER_PATTERN)
_SMTP_URL = re.compile(rf"(?P<scheme>mailtos?)://(?:(?P<user>[^:/]+):(?P<password>[^@/]+)@)?{_SERVER_PATTERN}/?")
# Apprise skips a recipient with stray punctuation, and still reports a successful delivery.
_EMAIL_ADDRESS = re.compile(r"[\w.!#$%&'*+/=?^`{|}~-]+@(?:[\w-]+(?:\.[\w-]+)*|\[[0-9.]+\])", re.ASCII)
_INTENDED_ADDRESS = re.compile(r".+@.*|[\w.+-]+\.[A-Za-z]{2,}")
_RECIPIENT = re.compile(
    r"""
    (?:\s?"[^"]{0,200}"\s*|[^@,;<>]{0,200})<\s*([^<>\s]+)\s*>  # Name <address>
    | (?:[^@,;<>:]{1,200}:\s*|[^@,;<>.]{1,200}\s)?  # Apprise also takes Name:address and Name address
      (?:'([^,;\s]{1,320})'(?![^,;\s])|"([^,;\s]{1,320})"|([^,;\s@]{1,200}@[^,;\s]+))
    | ([^,;\s]+)
    """,
    re.VERBOSE,
)
_SMTP_SCHEMES = {"starttls": "mailtos", "ssl": "mailtos", "insecure": "mailto"}  # by Apprise's option `mode`


@attrs.frozen(kw_only=True)
class EmailSettings:
    """The settings of an email receiver that are not secret. Null stands for a setting that is unknown, or unchanged.

    `smtp_server` is `HOST` or `HOST:PORT`. `smtp_security` is `starttls`, `ssl` or `insecure`. `smtp_user` is empty
    for a server without a login. `recipients` are separated by commas.
    """

    smtp_server: str | None = None
    smtp_security: str | None = None
    smtp_user: str | None = None
    sender: str | None = None
    recipients: str | None = None

    def to_dict(self) -> dict[str, str]:
        """Return the settings that have a value, by name."""
        return attrs.asdict(self, filter=lambda _field, value: value is not None)


def read_email_settings(url: str) -> EmailSettings:
    """Return the settings that can be shown and changed: all for an SMTP URL, and the recipients for Microsoft 365."""
    base_url, options = _split_url(url)
    recipients = unquote(options.get("to", ""))
    if base_url.partition("://")[0] in MICROSOFT_365_SCHEMES and recipients:
        return EmailSettings(recipients=recipients)
    parts = _SMTP_URL.fullmatch(base_url)
    if parts is None or options.keys() & {"user", "pass"}:
        return EmailSettings()
    user = unquote(parts["user"] or "")
    if user and unquote(parts["password"]) in user:  # some services use one API token as both
        return EmailSettings()
    security = options.get("mode", "starttls" if parts["scheme"] == "mailtos" else "insecure").lower()
    if security not in _SMTP_SCHEMES:
        return EmailSettings()
    return EmailSettings(
        smtp_server=unquote(options.get("smtp") or parts["host"]) + (parts["port"] or ""),
        smtp_security=security,
        smtp_user=user,
        sender=unquote(options.get("from", "")),
        recipients=recipients,
    )


def change_email_url(url: str, requested: EmailSettings, password: str) -> str:
    """Return a URL with other settings. A URL whose settings are unknown is replaced. Raises InvalidRequest.

    The stored password is kept only for the same server, port, encryption and user.
    """
    current = read_email_settings(url).to_dict()
    changes = {name: value for name, value in requested.to_dict().items() if value != current.get(name)}
    if not current:
        url = ""
        changes = dict.fromkeys(attrs.fields_dict(EmailSettings), "") | {"smtp_security": "starttls"} | changes
    settings = current | changes
    changes_login = bool(password or changes.keys() & {"smtp_server", "smtp_security", "smtp_user"})
    errors = _validate_changes(changes)
    if "smtp_server" not in current and current and (changes_login or "sender" in changes):
        errors.add_error("url", "For Microsoft 365, only the recipients can be changed without a new URL.")
    elif password and not settings["smtp_user"]:
        errors.add_error("smtp_user", "Enter the user name that belongs to the password.")
    elif changes_login and settings["smtp_user"] and not password:
        message = "Enter the user's password, or remove the user name."
        if current.get("smtp_user"):
            message = "Enter the password again, because the server, the encryption or the user name has changed."
        errors.add_error("smtp_password", message)
    errors.raise_if_any()

    base_url, options = _split_url(url)
    if changes_login:
        server = changes.get("smtp_server") or base_url.partition("://")[2].rpartition("@")[2]
        login = f"{quote(settings['smtp_user'], safe='')}:{quote(password, safe='')}@" if password else ""
        base_url = f"{_SMTP_SCHEMES[settings['smtp_security']]}://{login}{server}"
    if "smtp_server" in changes:
        options.pop("verify", None)  # an exception for the previous server's certificate
    options |= _build_options(changes)
    query = "&".join(f"{name}={value}" for name, value in options.items())
    return f"{base_url}?{query}" if query else base_url


def _validate_changes(changes: Mapping[str, str]) -> ValidationErrorCollector:
    errors = ValidationErrorCollector()
    if "smtp_server" in changes and not _SMTP_SERVER.fullmatch(changes["smtp_server"]):
        errors.add_error("smtp_server", "Enter the SMTP server, with an optional port, such as mail.example.com:587.")
    if "smtp_security" in changes and changes["smtp_security"] not in _SMTP_SCHEMES:
        errors.add_error("smtp_security", f"Choose how the connection is encrypted: {', '.join(_SMTP_SCHEMES)}.")
    if "sender" in changes and not _EMAIL_ADDRESS.fullmatch(changes["sender"]):
        errors.add_error("sender", "Enter the sender's email address, such as acme@example.com.")
    if "recipients" in changes:
        recipients = split_recipients(changes["recipients"])
        problem = describe_invalid_recipient(recipients)
        if problem or not recipients:
            message = f"{problem} Enter the recipients' email addresses, separated by commas."
            errors.add_error("recipients", message.lstrip())
    return errors


def _build_options(changes: Mapping[str, str]) -> dict[str, str]:
    options = {
        "mode": changes.get("smtp_security"),
        # Without this option, Apprise chooses the server for well-known domains.
        "smtp": re.sub(r":[0-9]+$", "", changes.get("smtp_server", "")),
        "from": changes.get("sender"),
        "to": ",".join(split_recipients(changes.get("recipients", ""))),
    }
    return {name: quote(value, safe="") for name, value in options.items() if value}


def split_recipients(text: str) -> list[str]:
    """Return the addresses in a list of recipients, without display names. Invalid entries are included."""
    return ["".join(groups) for groups in _RECIPIENT.findall(" ".join(text.split()))]


def list_url_recipients(url: str, option_names: Collection[str] = ("to", "cc", "bcc")) -> list[str]:
    """Return the recipients in the options of an email URL, including mistyped addresses. Other URLs have none.

    Like Apprise, skip other words, as in `Doe, Ann <ann@example.com>`, or in a team's contact.
    """
    if url.partition("://")[0].lower() not in {*_SMTP_SCHEMES.values(), *MICROSOFT_365_SCHEMES}:
        return []
    options = re.findall(r"(?<=[?&;])(\w+)=(.*?)(?=&|;\w+=|$)", url)  # an option may be repeated
    text = ",".join(unquote(value) for name, value in options if name.lower() in option_names)
    entries = (entry.rstrip(".") for entry in split_recipients(text))
    return list(filter(_INTENDED_ADDRESS.fullmatch, entries))


def describe_invalid_recipient(recipients: Iterable[str]) -> str:
    """Return a sentence that names the first invalid recipient, or an empty string."""
    for recipient in recipients:
        if not _EMAIL_ADDRESS.fullmatch(recipient):
            return f"{recipient!r} is not an email address."
    return ""


def _split_url(url: str) -> tuple[str, dict[str, str]]:
    """Return a URL without its options, and the options, whose values stay percent-encoded."""
    base_url, _, query = url.partition("?")
    options = (option.partition("=") for option in re.split("[&;]", query) if option)
    return base_url, {unquote(name).lower(): value for name, _, value in options}
