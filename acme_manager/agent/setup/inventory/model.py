"""The results of a host's inventory. Paths are strings, because an unfinished migration stores these structures."""

from __future__ import annotations

import enum
from collections.abc import Sequence

import msgspec

from acme_manager.domain.hosts.migration import CurrentCa

CERTBOT = "certbot"
ACME_SH = "acme.sh"
LEGO = "lego"


class SkipReason(enum.StrEnum):
    """Why a candidate is not selected by default."""

    NO_TLS = "no_tls"
    PURCHASED = "purchased"
    PRIVATE = "private"
    # No inventory gives these reasons, but the migrations that release 0.5.0 has stored contain them.
    HOOK = "hook"
    SCRIPT = "script"


class ClientCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate of another ACME client."""

    client: str
    name: str  # as the client's commands expect it
    home: str  # the client's folder, with all its certificates
    file: str  # has the certificate and its chain
    paths: Sequence[str]  # the files and folders that a renewal updates
    names: Sequence[str] = ()
    renewal_file: str = ""  # has the client's settings for this certificate
    hooks: Sequence[str] = ()  # described without arguments, which may contain secrets
    scripts: Sequence[str] = ()  # part of the renewal, so not users of the certificate
    jobs: Sequence[str] = ()  # such as "the cron job in /etc/cron.d/lego"
    forcing_jobs: Sequence[str] = ()  # that renew even if the automatic renewal is off
    is_renewed: bool = True
    needs_port_80: bool = False  # the client listens there during a renewal
    acme_host: str = ""  # of the CA's ACME server
    reuses_key: bool = False
    drops_failing_names: bool = False  # a renewal continues without the names that the CA can't validate
    profile: str = ""
    requires_profile: bool = False  # the client does not fall back to the CA's default profile

    def __str__(self) -> str:
        return f"{self.client}'s certificate {self.name}"


class FileUser(msgspec.Struct, frozen=True, kw_only=True):
    """A service or script that names a certificate's files. A service has either `web_server` or `target`."""

    service: str
    location: str  # usually a configuration file
    web_server: str = ""  # a key of WEB_SERVERS, if a site has the certificate
    target: str = ""  # the ID of the catalogue's target for this service

    def __str__(self) -> str:
        return f"{self.service} ({self.location})"


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that is in use, or a site without a certificate. The main name is first."""

    names: Sequence[str]
    users: Sequence[FileUser]
    key_type: str = ""  # such as `ec256`; empty if there is no key of a type that the server generates
    file: str = ""
    is_trusted: bool = False
    renewals: Sequence[ClientCertificate] = ()  # several, if sites use duplicates such as NAME and NAME-0001
    reason: SkipReason | None = None
    ca: CurrentCa | None = None
    installed_uid: str = ""  # of the managed certificate that `sync` gives these names
    replaced_uid: str = ""  # of the managed certificate whose key this host doesn't hold; its entry gets the new one
    former_names: Sequence[str] = ()  # of that certificate, if its sites have other names now

    @property
    def reuses_key(self) -> bool:
        """Whether an old client keeps the private key at renewals."""
        return any(renewal.reuses_key for renewal in self.renewals)

    @property
    def profile(self) -> str:
        """The CA's profile that an old client requests."""
        return next((renewal.profile for renewal in self.renewals if renewal.profile), "")

    @property
    def web_servers(self) -> Sequence[str]:
        """The web servers whose sites need the certificate."""
        return sorted({user.web_server for user in self.users if user.web_server})

    @property
    def targets(self) -> Sequence[str]:
        """The catalogue's targets for the other users."""
        return sorted({user.target for user in self.users if user.target})
