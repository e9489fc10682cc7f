"""The facts that an agent reports beside its sentences. Decisions depend on these facts, and never on a `message`.

Codes are plain strings in a report, so that a server accepts the codes of a later agent, and treats them like `other`.
"""

from __future__ import annotations

import enum

import attrs


class ServiceFaultCode(enum.StrEnum):
    """How a service fails to serve an installed certificate."""

    WRONG_CERTIFICATE = "wrong_certificate"  # the sites get a certificate that is no version of this certificate
    NAME_REMOVED = "name_removed"  # the certificate no longer has the sites' names
    MISSING_CHAIN = "missing_chain"
    EXPIRED = "expired"
    OUTDATED = "outdated"
    OTHER = "other"


@attrs.frozen(kw_only=True)
class ServiceFault:
    """One place that does not serve a certificate correctly.

    - `code`: `wrong_certificate`, `name_removed`, `missing_chain`, `expired`, `outdated` or `other`.
    - `service`: the name of a local service, or the host in a `check`.
    - `sites`: the server names for which clients get the fault.
    - `message`: a description for people.
    - `has_fix`: true if the message says how to fix the fault.
    """

    code: str = ""
    service: str = ""
    ports: tuple[int, ...] = ()
    sites: tuple[str, ...] = ()
    message: str = ""
    has_fix: bool = False


class ManualStepCode(enum.StrEnum):
    """Why an agent has left work for an administrator."""

    NOT_LISTED = "not_listed"  # the server no longer lists the certificate
    OLDER_VERSION = "older_version"  # the host keeps its version, because the server's version is older
    SERVER_KEY = "server_key"  # the host keeps its version until root accepts a key from the server
    ORDER_FAILED = "order_failed"
    RELOAD_FAILED = "reload_failed"
    STALE_MOUNT = "stale_mount"  # a container has mounted an earlier version
    MISSING_CHAIN = "missing_chain"
    WEB_SERVER_BROKEN = "web_server_broken"  # the configuration of a running web server no longer loads
    OTHER = "other"


@attrs.frozen(kw_only=True)
class ManualStep:
    """Work that an agent has left for an administrator.

    - `code`: `not_listed`, `older_version`, `server_key`, `order_failed`, `reload_failed`, `stale_mount`,
      `missing_chain`, `web_server_broken` or `other`.
    - `certificate`: the certificate's name, or `issuer/domain`.
    - `action`: the agent's operation that has failed, such as `fetch`.
    - `topic`: identifies a step that concerns no single certificate.
    - `message`: a description for people.
    - `has_fix`: true if the message says how to fix the problem.
    """

    code: str = ""
    certificate: str = ""
    action: str = ""
    topic: str = ""
    message: str = ""
    has_fix: bool = False

    @property
    def subject(self) -> str:
        """The name by which the notification history recognizes the step, in the form that all releases share."""
        return self.topic or f"{self.action} {self.certificate}".strip()

    @property
    def is_failed_fetch(self) -> bool:
        """Whether the agent could not download or install the server's version."""
        return self.action == "fetch"
