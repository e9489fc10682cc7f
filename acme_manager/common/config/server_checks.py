"""Checks a parsed server configuration for values that don't work as written, and for files that it can't use."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import reduce
from operator import getitem
from pathlib import Path

from acme_manager.common.config.document import KeyPath, YamlDocument
from acme_manager.common.config.embedded import MISSING_SECRET_MESSAGE
from acme_manager.common.config.http_stores import BUILTIN_RESPONDERS, STORES
from acme_manager.common.config.model import (
    CONTACT_PLACEHOLDER,
    CommonConfig,
    Config,
    IssuerConfig,
    NotificationReceiver,
)
from acme_manager.common.config.schema import SettingError
from acme_manager.common.config.ui import UiConfig
from acme_manager.common.config.warnings import (
    describe_unexpanded_path,
    find_ca_file_warnings,
    find_syntax_warnings,
    find_vault_warnings,
)
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.domain.certificates.certificate import RESERVED_OWNER_MESSAGE, SERVER_OWNER
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.notifications.email_settings import (
    describe_invalid_recipient,
    list_url_recipients,
)
from acme_manager.domain.orders.http_challenge import to_display_challenge_name

_UNENCRYPTED_MAIL_URL = re.compile(r"mailto://[^:/?]*:[^/?]*@([^@:/?]+)(?!.*[?&]mode=)")


def find_misleading_values(document: YamlDocument, config: Config) -> Iterator[SettingError]:
    """Yield an error for each well-formed value that would not do what it says, or would expose a secret."""
    yield from find_syntax_warnings(document)
    for name, issuer in config.issuers.items():
        if not issuer.has_valid_contacts:
            yield (
                ("issuer", name, "contact"),
                "must be an e-mail address, like admin@example.com: CAs reject other contacts",
            )
        if issuer.http_challenge and issuer.http_challenge not in (*BUILTIN_RESPONDERS, *STORES):
            valid_names = [*map(to_display_challenge_name, BUILTIN_RESPONDERS), *STORES]
            near = format_did_you_mean(issuer.http_challenge, valid_names)
            yield ("issuer", name, "http_challenge"), f"must be one of {', '.join(valid_names)}{near}"
    groups = config.ui.oidc.owners if config.ui.oidc else ()
    for number, mapping in enumerate(groups):
        if mapping.owner == SERVER_OWNER:
            yield ("ui", "oidc", "owners", number, "owner"), RESERVED_OWNER_MESSAGE
    restriction_paths: list[KeyPath] = [("ui", "oidc", "owners", number, "names") for number in range(len(groups))]
    restriction_paths += [
        ("common", "notifications", number, "owners") for number in range(len(config.common.notifications))
    ]
    restriction_paths += [("dns_credentials", name, "owners") for name in config.dns_credentials]
    for *key_path, key in restriction_paths:
        if not reduce(getitem, key_path, document.content).get(key, True):
            yield (
                (*key_path, key),
                "is empty, which would restrict nothing: add at least one entry, or remove this line",
            )
    yield from _check_folders_and_plugins(document, config.common)
    yield from _check_receivers(config.common.notifications)
    yield from find_vault_warnings(config.vault)


def find_unusable_files(config: Config) -> Iterator[SettingError]:
    """Yield a warning for each file that is missing or damaged on this host.

    These are no errors, because a damaged CA file must not keep the other issuers from renewing after a restart, and
    because systemd may show the storage secret only to the service.
    """
    yield from find_ca_file_warnings(list_optional_ca_files(config.issuers, config.ui))
    if config.embedded and config.embedded.secret is None:
        yield ("storage", "embedded", "secret_file"), MISSING_SECRET_MESSAGE
    if config.embedded and config.embedded.previous_secret_file and not config.embedded.previous_secret:
        message = (
            "names a file that does not exist: remove this line, or restore the file if you are still rotating the "
            "storage secret"
        )
        yield ("storage", "embedded", "previous_secret_file"), message


def _check_folders_and_plugins(document: YamlDocument, common: CommonConfig) -> Iterator[SettingError]:
    """Reject unexpanded paths, and a plugin's checksum of zero, which like any zero would mean the default."""
    for key in ("rootpath_account", "rootpath_certificate"):
        folder: Path | None = getattr(common, key)
        if folder is not None and (problem := describe_unexpanded_path(folder)):
            yield ("common", key), problem
    for number, plugin in enumerate(common.plugins):
        if not plugin.checksum and document.content["common"]["plugins"][number].get("checksum") == 0:
            message = "is 0, so the plugin's file is not verified: set the file's SHA-256 here (sha256sum FILE)"
            yield ("common", "plugins", number, "checksum"), message


def _check_receivers(receivers: Iterable[NotificationReceiver]) -> Iterator[SettingError]:
    """Reject missing placeholders, invalid recipients, and mail passwords that are sent without TLS."""
    for number, receiver in enumerate(receivers):
        if (
            receiver.teams
            and isinstance(receiver.to, str)
            and "://" in receiver.to
            and CONTACT_PLACEHOLDER not in receiver.to
        ):
            yield (
                ("common", "notifications", number, "to"),
                f"must contain the placeholder {CONTACT_PLACEHOLDER}, which is replaced with each team's contact "
                "address",
            )
        url = receiver.to if isinstance(receiver.to, str) else ""
        problem = describe_invalid_recipient(list_url_recipients(url.replace(CONTACT_PLACEHOLDER, "team@example.com")))
        if problem:
            yield ("common", "notifications", number, "to"), f"{problem} Correct or remove this recipient"
        match = _UNENCRYPTED_MAIL_URL.match(url)
        if match and not is_loopback(match[1]):
            risk = "must begin with mailtos://, because the mail password can be intercepted without TLS"
            yield (
                ("common", "notifications", number, "to"),
                f"{risk}. On a trusted network, you can add ?mode=insecure (or &mode=insecure) instead",
            )


def list_optional_ca_files(issuers: Mapping[str, IssuerConfig], ui: UiConfig | None) -> Iterator[tuple[KeyPath, Path]]:
    """Yield the key path and path of each CA file without which a server can still do part of its work."""
    ca_files: list[tuple[KeyPath, Path | None]] = [
        (("ui", "oidc", "ca_file"), ui.oidc.ca_file if ui and ui.oidc else None)
    ]
    for name, issuer in issuers.items():
        ca_files.append((("issuer", name, "ca_bundle"), issuer.ca_bundle))
        store = issuer.http_challenge_config
        ca_files.append((("issuer", name, "http_challenge_config"), getattr(store, "ca_bundle", None)))
    yield from ((key_path, file) for key_path, file in ca_files if file is not None)
