"""The server's flags. A field has its flag's default; durations are in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from acme_manager.config.flag import Flag, FlagValue, flag, flag_group
from acme_manager.errors import wrong_flag

PREFIX = "ring.memberlist."
_NO_EFFECT = "no effect, accepted for existing unit files."
_SOON = 0.001  # the shortest interval, to prevent accidental busy loops


def _flag(name: str, default: FlagValue, help: str, **limits: Any) -> Flag:
    own = name in {"advertise-addr", "bind-addr", "nodename"}
    return Flag(name=PREFIX + name, default=default, help=f"Gossip: {help}", own=own, **limits)


def _ignored(name: str, default: FlagValue) -> Flag:
    return _flag(name, default, _NO_EFFECT)


MEMBERLIST_FLAGS = (
    _flag("nodename", "", "name of this node. Empty: the instance ID."),
    _flag("randomize-node-name", True, "no effect: a node keeps its name."),
    _flag("stream-timeout", 2.0, "timeout for a TCP exchange with another node.", low=_SOON),
    _flag(
        "retransmit-factor",
        4,
        "retransmissions of a message, multiplied by the logarithm of the number of nodes.",
        low=1,
    ),
    _flag("join", (), "a node to join, as host:port; may be given several times."),
    _flag("min-join-backoff", 1.0, "first pause between attempts to join.", low=_SOON),
    _flag("max-join-backoff", 60.0, "longest pause between attempts to join.", low=_SOON),
    _ignored("max-join-retries", 10),
    _ignored("abort-if-fast-join-fails", False),
    _ignored("abort-if-join-fails", False),
    _flag("rejoin-interval", 60.0, "how often to rejoin, to heal a split cluster. 0: never.", low=0),
    _flag("left-ingesters-timeout", 300.0, "how long to remember nodes that have left.", low=0),
    _ignored("obsolete-entries-timeout", 30.0),
    _flag("leave-timeout", 20.0, "timeout for telling other nodes that this one leaves, at most 2s.", low=0),
    _flag("gossip-interval", 0.2, "how often to send new messages.", low=_SOON),
    _flag("gossip-nodes", 3, "number of nodes to send them to each time.", low=1),
    _flag("pullpush-interval", 30.0, "how often to exchange the full state with another node.", low=0),
    _flag("gossip-to-dead-nodes-time", 30.0, "how long to keep sending to dead nodes.", low=0),
    _flag(
        "dead-node-reclaim-time",
        0.0,
        "how soon a dead node's name may be reused from another address. 0: immediately.",
        low=0,
    ),
    _ignored("message-history-buffer-bytes", 0),
    _ignored("compression-enabled", True),
    _ignored("notify-interval", 0.0),
    _flag("advertise-addr", "", "address to advertise to other nodes. Empty: the address it listens on."),
    _flag("advertise-port", 7946, "port to advertise to other nodes."),
    _flag("cluster-label", "", "a label shared by all nodes of a cluster."),
    _flag("cluster-label-verification-disabled", False, "accept messages with another label or none."),
    _ignored("broadcast-timeout-for-local-updates-on-shutdown", 10.0),
    _ignored("watch-prefix-buffer-size", 128),
    _flag("bind-addr", (), "address to listen on; 0.0.0.0: all of IPv4."),
    _flag("bind-port", 7946, "port to listen on."),
    _ignored("packet-dial-timeout", 0.5),
    _ignored("packet-write-timeout", 0.5),
    _ignored("max-concurrent-writes", 5),
    _ignored("acquire-writer-timeout", 1.0),
    _ignored("transport-debug", False),
    _flag("delegate-version", 0, "version of the delegate protocol. 5: the version that serf accepts.", low=0, high=5),
    _ignored("tls-enabled", False),
    _ignored("tls-cert-path", ""),
    _ignored("tls-key-path", ""),
    _ignored("tls-ca-path", ""),
    _ignored("tls-server-name", ""),
    _ignored("tls-cipher-suites", ""),
    _ignored("tls-min-version", ""),
    _ignored("tls-insecure-skip-verify", False),
)
"""Gossip settings that unit files of existing clusters may have. Names and types are the Go original's.

The defaults are those it actually uses, even if its help says otherwise.
"""


def without_effect(given: Mapping[str, FlagValue]) -> list[str]:
    """Return the flags that are set, but have no effect. Raises ConfigInvalid if one would promise what isn't done.

    `given` is `Flags.ring_memberlist`.
    """
    if given["tls-enabled"]:
        message = "isn't supported: encrypt the ring with common.ring_keys instead, and remove this flag"
        raise wrong_flag(f"-{PREFIX}tls-enabled", message)
    return [
        f"-{one.name}"
        for one in MEMBERLIST_FLAGS
        if one.help.endswith(_NO_EFFECT) and given[one.name.removeprefix(PREFIX)] != one.default
    ]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Flags:
    """The server's command line."""

    log_level: str = flag("log.level", "info", "Log level: debug, info, warn or error. Anything else means info.")
    log_format: str = flag("log.format", "logfmt", "Log format: logfmt or json. Anything else means logfmt.")

    listen_address: str = flag(
        "server.listen-address", ":8989", "Address to serve HTTP on: host:port, or :port for all addresses."
    )
    advertise_url: str = flag(
        "server.advertise-url",
        "",
        "URL at which other nodes reach this one, such as that of a proxy before it. Empty: the address it serves on.",
        common=False,
        own=True,
    )
    tls_cert_file: str = flag("server.tls-cert-file", "", "TLS certificate chain of the server.")
    tls_key_file: str = flag("server.tls-key-file", "", "TLS key of the server.")
    tls_client_ca_file: str = flag("server.tls-client-ca-file", "", "Require client certificates issued by these CAs.")
    tls_alpn_address: str = flag(
        "server.tls-alpn-address",
        "",
        "Address to answer tls-alpn-01 on, besides -server.listen-address with TLS: host:port or :port. Empty: none.",
        common=False,
    )
    proxy_protocol_from: str = flag(
        "server.proxy-protocol-from",
        "",
        "Proxies that say who connects, in the PROXY protocol: addresses and networks, separated by commas.",
        common=False,
    )
    agent_packages: str = flag(
        "server.agent-packages",
        "",
        "Folder with packages of the agent, which hosts get from /install/packages/. Empty: those of this release.",
        common=False,
    )
    http_read_timeout: int = flag(
        "server.http-read-timeout", 300, "Seconds a client may take to send a whole request. 0: no limit.", low=0
    )
    http_read_header_timeout: int = flag(
        "server.http-read-header-timeout",
        10,
        "Seconds a client may take to send the request headers. 0: same as for the whole request.",
        low=0,
    )

    config_path: str = flag("config-path", "config.yml", "Configuration file.", own=True)
    env_config_path: str = flag(
        "env-config-path",
        ".env",
        "File with environment variables; those of the process take precedence. It may be missing.",
        own=True,
    )
    config_check: bool = flag("config-check", False, "Check the configuration file, then exit.")
    config_check_lenient: bool = flag(
        "config-check.lenient",
        False,
        "Let -config-check only warn of what a server accepts although it doesn't do what it says, as for a reload.",
        common=False,
    )
    health: bool = flag(
        "health", False, "Check that the server with the same flags answers, then exit with 0 if it does, else with 1."
    )
    version: bool = flag("version", False, "Print the version, then exit.")

    check_renewal_interval: float = flag(
        "check-renewal-interval", 1800.0, "How often to look for certificates to renew.", low=_SOON
    )
    check_config_interval: float = flag(
        "check-config-interval", 30.0, "How often to look for configuration changes.", low=_SOON
    )
    check_token_interval: float = flag("check-token-interval", 60.0, "How often to look for expired tokens.", low=_SOON)
    check_issuer_interval: float = flag(
        "check-issuer-interval", 600.0, "How often to check the issuers' health.", low=_SOON
    )

    ring_instance_id: str = flag("ring.instance-id", "", "Unique ID of this instance. Empty: the host name.", own=True)
    ring_instance_addr: str = flag(
        "ring.instance-addr",
        "",
        "IP address at which other instances reach this one. Empty: detected automatically.",
        own=True,
    )
    ring_instance_port: int = flag(
        "ring.instance-port", 7946, "Port of the ring, TCP and UDP. 0: any free port.", low=0, high=65535
    )
    ring_join_members: str = flag(
        "ring.join-members", "", "Instances to join: host:port, separated by commas.", own=True
    )
    ring_heartbeat_period: float = flag(
        "ring.heartbeat-period", 5.0, "How often an instance updates its status on /ring.", low=_SOON
    )
    ring_heartbeat_timeout: float = flag(
        "ring.heartbeat-timeout", 60.0, "One third of the time after which a dead voter is forgotten.", low=_SOON
    )
    ring_instance_interface_names: str = flag(
        "ring.instance-interface-names",
        "",
        "Network interfaces to detect the instance's address on, separated by commas. Empty: all.",
        common=False,
        own=True,
    )
    ring_force_new_cluster: bool = flag(
        "ring.force-new-cluster",
        False,
        "Make this instance the only voter after a majority is permanently lost. Use it for one start only.",
        common=False,
        own=True,
    )
    ring_keep_instance_in_ring_on_shutdown: bool = flag(
        "ring.keep-instance-in-ring-on-shutdown",
        True,
        "After a stop, stay in the ring as LEAVING instead of being removed.",
        common=False,
    )
    ring_memberlist: Mapping[str, FlagValue] = flag_group(PREFIX, MEMBERLIST_FLAGS)

    cleanup: bool = flag("cleanup", False, "Remove old versions of certificates from storage.")
    cleanup_interval: float = flag("cleanup.interval", 3600.0, "How often to look for old versions.", low=_SOON)
    cleanup_cert_expire_days: int = flag(
        "cleanup.cert-expire-days", 10, "How many days before its expiry a version may be removed.", low=0, high=36500
    )
    cleanup_cert_revoke_last_version: bool = flag(
        "cleanup.cert-revoke-last-version",
        False,
        "Let cleanup also remove the newest version if it was not renewed in time.",
    )
    cleanup_dry_run: bool = flag(
        "cleanup.dry-run", False, "Print what cleanup would do now, and why, then exit.", common=False
    )
    audit_keep: float = flag(
        "audit.keep",
        9600 * 3600.0,
        "How long to keep audit log entries. Older ones are removed.",
        low=3600.0,
        common=False,
    )

    backup_recipient: tuple[str, ...] = flag(
        "backup.recipient",
        (),
        "Whose private key can read the backup: a public key of age or SSH. Repeat it for several.",
        common=False,
    )
    backup_interval: float = flag(
        "backup.interval",
        0.0,
        "How often this backup is made, for the alert about a missing one. 0: it is not a regular one.",
        low=0,
        common=False,
    )
    backup_identity_file: str = flag(
        "backup.identity-file", "", "File with the private key for a restore.", common=False
    )
    backup_passphrase_file: str = flag(
        "backup.passphrase-file", "", "File with the passphrase of -backup.identity-file, if it has one.", common=False
    )
    backup_replace: bool = flag(
        "backup.replace",
        False,
        "Let a restore first remove everything that storage has below both prefixes.",
        common=False,
    )

    allow_unverified_plugins: bool = flag(
        "allow-unverified-plugins", False, "Accept plugins without a checksum.", common=False
    )
    account_rollover: str = flag(
        "account.rollover", "", "Roll over the key of the ACME account at this issuer, then exit.", low=1, common=False
    )
    dns_list: bool = flag("dns.list", False, "Print the DNS providers and how well each is tested, then exit.")
    dns_show: str = flag(
        "dns.show", "", "Print the variables of this DNS provider as lines for .env, then exit.", low=1
    )
    dns_check: str = flag(
        "dns.check",
        "",
        "Write a TXT record, verify it and remove it, then exit: PROVIDER:ZONE, such as ovh:example.com.",
        low=1,
    )
    notifications_test: str = flag(
        "notifications.test", "", "Send a test message to this receiver, then exit.", low=1, common=False
    )
    dev: bool = flag("dev", False, "Development: run with local storage and a local CA on this machine.")
    dev_data: str = flag(
        "dev.data", "", "Development: folder to keep data in. Empty: a temporary one, deleted at the end."
    )
    dev_first_certificate: str = flag(
        "dev.first-certificate",
        "demo.example.test",
        "Development: domain to get a certificate for at startup. Empty: none.",
    )
