"""A notification receiver that an administrator has added: its settings, their validation, and its record."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

import attrs
import msgspec

from acme_manager.common.config.model import NotificationReceiver
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.storage import keys
from acme_manager.domain.access.patterns import validate_pattern_complexity
from acme_manager.domain.notifications.email_settings import EmailSettings, read_email_settings
from acme_manager.domain.notifications.receiver_urls import ReceiverType, validate_receiver_url
from acme_manager.domain.relations import NotIndexed
from acme_manager.domain.renewal.calendar import parse_time_span, parse_time_zone
from acme_manager.domain.text.encoding import decode_base64_or_empty
from acme_manager.domain.text.validation_errors import ValidationErrorCollector
from acme_manager.server.notifiers.send import SIGNING_SECRET_PREFIX, normalize_apprise_url
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareRevisions
from acme_manager.server.services.collections.layouts import RecordPerKey

MAX_DELAY_SECONDS = 7 * 86400
RECEIVER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._\-]{0,62}")  # browsers need the escaped hyphen
_MAX_LIST_ENTRIES = 50
_MAX_ENTRY_CHARACTERS = 200
_SIGNING_KEY_BYTES = range(16, 65)


@attrs.frozen(kw_only=True)
class StoredReceiver(NotificationReceiver):
    """A receiver in storage. `to` and `signing_secret` are always literal values. `revision` changes with each edit."""

    to: str = attrs.field(repr=False)
    signing_secret: str = attrs.field(default="", repr=False)
    type: ReceiverType = ReceiverType.APPRISE
    paused: bool = False
    revision: str = ""

    @property
    def email_settings(self) -> EmailSettings:
        """The settings in the URL that are not secret. Other receivers than email have none."""
        return read_email_settings(normalize_apprise_url(self.to))


def is_paused(receiver: NotificationReceiver) -> bool:
    """Return True for a paused receiver. A receiver in `config.yml` can't be paused."""
    return isinstance(receiver, StoredReceiver) and receiver.paused


def list_receiver_name_errors(name: str) -> ValidationErrorCollector:
    """Return the validation errors of a receiver's name."""
    errors = ValidationErrorCollector()
    if not RECEIVER_NAME.fullmatch(name):
        errors.add_error(
            "name",
            "invalid 'name' parameter: use 1 to 63 letters, digits, '.', '_' and '-', and start with a letter or digit",
        )
    return errors


def validate_receiver(receiver: StoredReceiver) -> None:
    """Raise InvalidRequest with all validation errors. The fields are named as in the API."""
    errors = list_receiver_name_errors(receiver.name)
    is_webhook = receiver.type is ReceiverType.WEBHOOK
    url = receiver.to if is_webhook else normalize_apprise_url(receiver.to)
    errors.run_and_collect(validate_receiver_url, receiver.type, url)
    signing_key = decode_base64_or_empty(receiver.signing_secret.removeprefix(SIGNING_SECRET_PREFIX))
    if is_webhook and len(signing_key) not in _SIGNING_KEY_BYTES:
        errors.add_error(
            "signing_secret",
            "invalid 'signing_secret' parameter: a webhook needs 16 to 64 random bytes in base64. Create a secret "
            "with: echo whsec_$(openssl rand -base64 32)",
        )
    if receiver.signing_secret and not is_webhook:
        errors.add_error("signing_secret", "invalid 'signing_secret' parameter: only the type webhook has a secret")
    if not 1 <= receiver.after <= MAX_DELAY_SECONDS:
        errors.add_error("delay_seconds", f"invalid 'delay_seconds' parameter: must be 1 to {MAX_DELAY_SECONDS}")
    errors.run_and_collect(_validate_entries, "owners", receiver.owners, str)
    errors.run_and_collect(validate_pattern_complexity, receiver.owners, "owners")
    errors.run_and_collect(_validate_entries, "quiet_hours", receiver.quiet_hours, parse_time_span)
    errors.run_and_collect(_validate_entries, "timezone", [receiver.timezone], parse_time_zone)
    errors.raise_if_any()


def _validate_entries(field: str, entries: Iterable[str], parse: Callable[[str], object]) -> None:
    for number, entry in enumerate(entries):
        if number >= _MAX_LIST_ENTRIES or not 0 < len(entry) <= _MAX_ENTRY_CHARACTERS or not entry.isprintable():
            raise InvalidRequest(
                f"invalid '{field}' parameter: at most {_MAX_LIST_ENTRIES} entries are allowed, each with 1 to "
                f"{_MAX_ENTRY_CHARACTERS} printable characters",
                field,
            )
        try:
            parse(entry)
        except ValueError as error:
            raise InvalidRequest(f"invalid '{field}' parameter: '{entry}' {error}", field) from None


class _ReceiverRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A receiver as it is stored."""

    name: str
    type: ReceiverType
    to: str
    signing_secret: str
    min_severity: str
    owners: tuple[str, ...]
    quiet_hours: tuple[str, ...]
    timezone: str
    after: float
    digest: bool
    revision: str
    paused: bool = False


def _encode_receiver(receiver: StoredReceiver) -> bytes:
    return msgspec.json.encode(msgspec.convert(receiver, _ReceiverRecord, from_attributes=True))


def _decode_receiver(_name: str, record: bytes) -> StoredReceiver:
    """Parse a record. Raises ValueError, also for a URL that is not allowed: a backup may have been tampered with."""
    receiver = StoredReceiver(**msgspec.structs.asdict(msgspec.json.decode(record, type=_ReceiverRecord)))
    try:
        validate_receiver(receiver)
    except InvalidRequest as error:
        raise ValueError(str(error)) from None
    return receiver


RECEIVERS = Declaration[StoredReceiver](
    kind=keys.RECEIVER,
    title="Notification receivers",
    entry_type=Codec(_decode_receiver, _encode_receiver),
    layout=RecordPerKey(field=None),
    sharing=ShareRevisions("receiver/revisions"),
    retention=Retention("until deleted"),
    references=NotIndexed("A receiver selects owners by patterns, whether or not they have a team"),
    has_secrets=True,
    is_optional=True,
)
