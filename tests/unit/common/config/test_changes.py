from __future__ import annotations

from pathlib import Path
from typing import Any

import attrs

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.config.model import (
    CommonConfig,
    Config,
    EmbeddedConfig,
    IssuerConfig,
    Plugin,
    VaultConfig,
)
from acme_manager.server.workers.config_watcher import RESTART_REQUIRED_KEYS, diff_configs

CA = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", eab=True, kid="k", hmac="first secret")
VAULT = VaultConfig(url="https://vault", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")
CONFIG = Config(common=CommonConfig(), issuers={"le": CA}, vault=VAULT, environ={"PROXY": "p", "GONE": "g"})
RELOADABLE_KEYS = {
    "acme_server.approval",
    "acme_server.certificate_issuer",
    "acme_server.issuer",
    "acme_server.longest_wait",
    "backup.admin_downloads",
    "backup.daily",
    "backup.folders",
    "backup.recipients",
    "common.admin_key_downloads",
    "common.api_key_hash",
    "common.api_keys",
    "common.audit_key_reads",
    "common.cert_days_renewal",
    "common.cert_timeout",
    "common.crl_base_url",
    "common.endpoint_allow_public",
    "common.endpoint_ca_bundle",
    "common.endpoint_networks",
    "common.admin_lan_endpoints",
    "common.automatic_endpoints",
    "common.experimental",
    "common.http_client_debug",
    "common.http_client_retry_max",
    "common.http_client_retry_status_code",
    "common.http_client_retry_wait_max",
    "common.http_client_retry_wait_min",
    "common.issuers_from_file_only",
    "common.notifications",
    "common.heartbeat_url",
    "common.plugins",
    "common.rate_limit_enabled",
    "common.rate_limit_max_requests",
    "common.rate_limit_window",
    "common.renewal_freezes",
    "common.renewal_timezone",
    "common.renewal_windows",
    "common.revoke_by_default",
    "common.ring_keys",
    "common.ring_members",
    "common.rootpath_account",
    "common.server_managed_keys",
    "common.renewal_tests",
    "common.tlsa_check",
    "dns.ask_authoritative",
    "dns.ask_resolvers",
    "dns.authoritative_port",
    "dns.follow_cname",
    "dns.propagation_wait",
    "dns.resolvers",
    "dns.timeout",
    "dns.zones",
    "storage.vault.allow_plain_http",
    "storage.vault.kubernetes_role",
    "storage.vault.kubernetes_token_file",
    "storage.vault.member_tls",
    "storage.vault.mount_path",
    "storage.vault.retry_max",
    "storage.vault.retry_wait_max",
    "storage.vault.retry_wait_min",
    "storage.vault.role_id",
    "storage.vault.secret_id",
    "storage.vault.secret_id_response_wrapping_path",
    "storage.vault.socket",
    "tls.allow_plain_http",
    "tls.cert_file",
    "tls.client_ca_file",
    "tls.issuer",
    "tls.key_file",
    "tls.names",
    "tls.secret",
    "ui.external_url",
    "ui.oidc",
    "ui.public_read",
    "ui.session_duration",
}
"""The keys that a reload applies. Issuers and DNS credentials are not listed: a reload replaces a changed entry."""


def describe_changes(**sections: Any) -> list[str]:
    return [str(change) for change in diff_configs(CONFIG, attrs.evolve(CONFIG, **sections))]


def test_equal_configs_have_no_changes() -> None:
    assert describe_changes(common=CommonConfig(), issuers={"le": attrs.evolve(CA)}) == []


def test_changes_show_non_secret_values() -> None:
    common = CommonConfig(
        cert_timeout=300,
        rootpath_account=Path("/var/lib/am"),
        http_client_debug=True,
        http_client_retry_status_code=(418, 425),
        cert_days_renewal="30",
    )
    assert describe_changes(common=common) == [
        "common.cert_days_renewal: 20-30 -> 30",
        "common.cert_timeout: 240 -> 300",
        "common.http_client_debug: false -> true",
        "common.http_client_retry_status_code: none -> 418, 425",
        "common.rootpath_account: none -> /var/lib/am",
    ]


def test_changed_secrets_are_named_without_values() -> None:
    changes = describe_changes(
        common=CommonConfig(api_key_hash="hash", ring_keys=("key",)),
        issuers={"le": attrs.evolve(CA, hmac="second secret", kid="l")},
        vault=attrs.evolve(VAULT, role_id="other", secret_id="new"),
        environ={"PROXY": "other", "NEW": "n"},
    )
    assert changes == [
        "GONE: removed",
        "NEW: added",
        "PROXY: changed",
        "common.api_key_hash: changed",
        "common.ring_keys: changed",
        "issuer.le.hmac: changed",
        "issuer.le.kid: k -> l",
        "storage.vault.role_id: changed",
        "storage.vault.secret_id: changed",
    ]


def test_added_and_removed_sections_are_listed_by_name() -> None:
    plugin = Plugin(name="dns", path=Path("/bin/dns"), env={"TOKEN": "secret"})
    assert describe_changes(issuers={"other": CA}, common=CommonConfig(plugins=(plugin,))) == [
        "common.plugins.dns: added",
        "issuer.le: removed",
        "issuer.other: added",
    ]
    before = attrs.evolve(CONFIG, common=CommonConfig(plugins=(plugin,)))
    changed = attrs.evolve(plugin, timeout=60.0, env={"TOKEN": "other"})
    after = attrs.evolve(CONFIG, common=CommonConfig(plugins=(changed,)))
    assert [str(change) for change in diff_configs(before, after)] == [
        "common.plugins.dns.env: changed",
        "common.plugins.dns.timeout: 30 -> 60",
    ]


def test_another_secret_of_embedded_storage_needs_a_restart() -> None:
    first, second = (EmbeddedConfig(secret=StorageSecret(bytes([number]) * 32)) for number in (1, 2))
    [change] = diff_configs(attrs.evolve(CONFIG, embedded=first), attrs.evolve(CONFIG, embedded=second))
    assert change.needs_restart
    assert str(change).endswith(": changed")


def test_every_key_either_needs_a_restart_or_is_reloadable() -> None:
    sections = attrs.asdict(CONFIG, recurse=False)
    sections["storage.vault"] = sections.pop("vault")
    keys = {
        f"{name}.{key}"
        for name, section in sections.items()
        if attrs.has(type(section))
        for key in attrs.fields_dict(type(section))
    }
    assert keys >= RESTART_REQUIRED_KEYS
    assert keys - RESTART_REQUIRED_KEYS == RELOADABLE_KEYS, (
        "add a key that is read only at startup to RESTART_REQUIRED_KEYS, and any other key to RELOADABLE_KEYS"
    )
