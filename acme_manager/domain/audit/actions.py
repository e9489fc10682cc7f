"""The actions of the audit log, with their display texts."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

RENAME_ACTION = "certificate.rename"
TRANSFER_ACTION = "certificate.transfer"
TRANSFER_SOURCE_PREFIX = "before "  # in the entry for the new ID; the previous ID follows
TRANSFER_TARGET_PREFIX = "now "
"""The start of the detail of a transfer's entry for the previous owner. The certificate's new ID follows."""
GAP_ACTION = "audit.gap"
ISSUE_ACTION = "certificate.issue"
ORDER_ACTIONS = frozenset(
    {"certificate.request", "certificate.update", "certificate.renew", "certificate.import", "certificate.automate"}
)
KEY_RETURNED_SUFFIX = "; private key returned"
KEY_READ_ACTION = "key.read"
REFUSED_TOKEN_ACTION = "token.refused"  # noqa: S105 not a secret
WRONG_API_KEY_ACTION = "api_key.refused"
DENIED_READ_ACTION = "access.denied"
CREATE_ORDER_ACTION = "acme_order.create"
FINALIZE_ORDER_ACTION = "acme_order.finalize"
DELETE_ACTION = "certificate.delete"
RESTORE_ACTION = "certificate.restore"
REVOKE_ACTION = "certificate.revoke"
WITH_DELETION_DETAIL = "with deletion"  # starts the detail of a request to revoke and delete a certificate
MOVE_ACTIONS = frozenset({RENAME_ACTION, RESTORE_ACTION, TRANSFER_ACTION})
APPROVAL_DECISION_ACTIONS = frozenset({"approval.approve", "approval.deny", "approval.withdraw", "team.answer"})
WORSE_ALERT_DETAIL_PREFIX = "the alert got worse: "


class AuditActionDescription(msgspec.Struct, frozen=True):
    """The display text of an audit action, and the contents of its entries' `object` and `detail` (empty: unused)."""

    label: str
    object: str = ""
    detail: str = ""


_CERTIFICATE = "certificate"
_OWNER = "the owner"
_TOKEN = "ID of the token"  # noqa: S105 a description, not a secret
_OPERATION = "ID of the bulk operation"
_ACCOUNT = "ID of the account"
_APPROVAL = "the requesting owner and the name"
_DECISION_DETAIL = "the issuer, the previous status and the reason"
_OFFBOARDING = "who was offboarded"
_SERIAL_DETAIL = "the serial number, issuer and reason; the bulk operation, and who started it"
_SELECTION = "the action, the number of certificates and the filters"

AUDIT_ACTIONS: Mapping[str, AuditActionDescription] = {
    "certificate.request": AuditActionDescription("Requested a certificate", _CERTIFICATE),
    "certificate.update": AuditActionDescription("Edited a certificate", _CERTIFICATE, "the changed fields"),
    "certificate.renew": AuditActionDescription("Renewed a certificate", _CERTIFICATE),
    "certificate.pause": AuditActionDescription("Paused automatic renewal", _CERTIFICATE),
    "certificate.resume": AuditActionDescription("Resumed automatic renewal", _CERTIFICATE),
    "certificate.download": AuditActionDescription(
        "Downloaded a certificate for a device", _CERTIFICATE, "the location"
    ),
    "certificate.forget_copy": AuditActionDescription("Dismissed a downloaded file", _CERTIFICATE, "the location"),
    ISSUE_ACTION: AuditActionDescription("Issued a certificate", _CERTIFICATE, _SERIAL_DETAIL),
    "certificate.import": AuditActionDescription("Imported a certificate", _CERTIFICATE, "the accepted warnings"),
    "certificate.host_csr": AuditActionDescription("Sent the CSR for a host's key", _CERTIFICATE, "the host"),
    "certificate.move_key": AuditActionDescription(
        "Moved the key of a certificate", _CERTIFICATE, "where the new key is, and the hash of a confirmed key"
    ),
    "certificate.csr": AuditActionDescription("Requested a CSR", _CERTIFICATE),
    "certificate.cancel_csr": AuditActionDescription("Canceled a CSR", _CERTIFICATE),
    "certificate.automate": AuditActionDescription("Switched to automatic renewal", _CERTIFICATE),
    "certificate.replace_key": AuditActionDescription(
        "Started to replace a key", _CERTIFICATE, "the reason, and the bulk operation"
    ),
    "certificate.revoke": AuditActionDescription("Revoked a certificate", _CERTIFICATE, _SERIAL_DETAIL),
    "certificate.delete": AuditActionDescription("Deleted a certificate", _CERTIFICATE),
    "certificate.label": AuditActionDescription(
        "Changed labels in bulk",
        "certificate; none in the summary",
        "the added and removed labels; in the summary, also the number of certificates and the filters",
    ),
    TRANSFER_ACTION: AuditActionDescription(
        "Transferred a certificate to another owner", "certificate", "the new and the previous owner and name"
    ),
    RENAME_ACTION: AuditActionDescription(
        "Renamed or moved a certificate", "certificate", "the new and the previous owner and name"
    ),
    "certificate.restore": AuditActionDescription("Restored a deleted certificate", _CERTIFICATE),
    "certificate.share": AuditActionDescription(
        "Issued a certificate for a name that another owner also has",
        "the existing certificate",
        "the name, and the new certificate",
    ),
    "certificate.cancel_order": AuditActionDescription("Cancelled a running order", _CERTIFICATE),
    "certificate.dismiss": AuditActionDescription("Dismissed a failed request", _CERTIFICATE),
    "certificate.clean_up": AuditActionDescription(
        "Removed old versions of a certificate", _CERTIFICATE, "the numbers of the versions"
    ),
    "key.download": AuditActionDescription("Downloaded a private key", _CERTIFICATE),
    "key.read": AuditActionDescription(
        "Read a private key through the API", _CERTIFICATE, "the serial number and the issuer"
    ),
    "key.removed": AuditActionDescription(
        "Removed a pasted private key", _CERTIFICATE, "the field that contained the key"
    ),
    "token.create": AuditActionDescription("Created a token", _TOKEN, "the token's owner, name and permissions"),
    "token.replace": AuditActionDescription(
        "Replaced a token", _TOKEN, "the changed fields, and whether the secret is new"
    ),
    "token.rotate": AuditActionDescription("Rotated the secret of a token", _TOKEN),
    "token.limit": AuditActionDescription("Restricted the read access of a token", _TOKEN),
    "token.renew": AuditActionDescription("Renewed a token", _TOKEN, "the new expiry date"),
    "token.allow_renewal": AuditActionDescription(
        "Changed the renewal period of a token", _TOKEN, "the changed fields"
    ),
    "token.allow_sync": AuditActionDescription(
        "Changed the sync permission of a token",
        _TOKEN,
        "the old and the new issuer, and the granted and withdrawn names and zones",
    ),
    "token.extend": AuditActionDescription("Extended a token", _TOKEN, "the old and the new expiry date"),
    "token.revoke": AuditActionDescription("Revoked a token", _TOKEN, "the token's owner and name"),
    "token.hand_over": AuditActionDescription("Handed over a token", _TOKEN, _OFFBOARDING),
    "token.expire": AuditActionDescription("Removed an expired token", _TOKEN),
    "token.bind": AuditActionDescription("Changed the certificates of a host token", _TOKEN, "the certificates"),
    REFUSED_TOKEN_ACTION: AuditActionDescription("Tried to use an invalid token", _TOKEN, "the method and the path"),
    "token.acme_key": AuditActionDescription("Viewed EAB credentials", _TOKEN),
    "user.add": AuditActionDescription("Added a user", "name of the user", "the role"),
    "user.accept": AuditActionDescription("Accepted an invitation", "name of the user"),
    "user.update": AuditActionDescription("Changed the role of a user", "name of the user", "the new role"),
    "user.reinvite": AuditActionDescription("Created a new link for a user", "name of the user"),
    "user.offboard": AuditActionDescription(
        "Offboarded a user", "name of the user or API key", "the number of credentials that ended or were handed over"
    ),
    "user.readmit": AuditActionDescription("Readmitted a user", "name of the user"),
    "team.change": AuditActionDescription(
        "Created or edited a team", _OWNER, "`created` or `edited`, and the changed fields"
    ),
    "team.remove": AuditActionDescription("Deleted a team", _OWNER, "the team's settings"),
    "team.answer": AuditActionDescription("Answered an approval request", _APPROVAL, "yes or no"),
    "approval.request": AuditActionDescription("Requested approval", _CERTIFICATE, "the protected names"),
    "approval.approve": AuditActionDescription("Approved a request", _APPROVAL, "the issuer and the previous status"),
    "approval.deny": AuditActionDescription("Denied a request", _APPROVAL, _DECISION_DETAIL),
    "approval.withdraw": AuditActionDescription("Withdrew a request or an approval", _APPROVAL, _DECISION_DETAIL),
    "acme_account.create": AuditActionDescription(
        "Registered an ACME client", "`token` and its ID; ID of the account if it waits for approval"
    ),
    "acme_account.approve": AuditActionDescription(
        "Approved an ACME client", _ACCOUNT, "the token, its names and issuers, the client and its IP address"
    ),
    "acme_account.refuse": AuditActionDescription(
        "Denied an ACME client", _ACCOUNT, "the client, its IP address and the reason"
    ),
    "acme_account.clear": AuditActionDescription(
        "Cleared the list of pending ACME clients", "", "the number of clients"
    ),
    "acme_account.deactivate": AuditActionDescription("Deactivated an ACME account", _ACCOUNT, _OFFBOARDING),
    "acme_account.hand_over": AuditActionDescription("Handed over an ACME account", _ACCOUNT, _OFFBOARDING),
    "acme_account.update": AuditActionDescription(
        "Changed an ACME account", _ACCOUNT, "the changed status and contacts"
    ),
    "acme_account.change_key": AuditActionDescription("Changed the key of an ACME account", _ACCOUNT),
    CREATE_ORDER_ACTION: AuditActionDescription("Created an ACME order", "the requested names", "the ID of the order"),
    FINALIZE_ORDER_ACTION: AuditActionDescription(
        "Finalized an ACME order", "certificate; the requested names if the request was refused", "the ID of the order"
    ),
    "operation.start": AuditActionDescription("Started a bulk operation", _OPERATION, _SELECTION),
    "operation.pause": AuditActionDescription("Paused a bulk operation", _OPERATION),
    "operation.resume": AuditActionDescription("Resumed a bulk operation", _OPERATION),
    "operation.abort": AuditActionDescription("Aborted a bulk operation", _OPERATION),
    "storage.resync": AuditActionDescription("Resynced with storage"),
    "storage.accept": AuditActionDescription("Accepted a different storage for the cluster"),
    "backup.remove_job": AuditActionDescription("Removed the backup job"),
    "storage.backup": AuditActionDescription("Created a backup", "the file", "who can decrypt the backup"),
    "storage.ca": AuditActionDescription("Changed the private CA", "the file"),
    "storage.snapshot": AuditActionDescription("Saved a snapshot of the storage", "the file"),
    "storage.download": AuditActionDescription("Downloaded a backup", "the file"),
    "storage.restore": AuditActionDescription("Restored the storage", "the file", "when the backup was made"),
    "storage.review": AuditActionDescription(
        "Completed the review of a restore", detail="the certificates that were on hold"
    ),
    "storage.create": AuditActionDescription(
        "Created the storage without all members", detail="the members that were missing"
    ),
    "storage.recover": AuditActionDescription("Recovered the storage from one node's data"),
    "storage.reset": AuditActionDescription("Reset a node's copy of the storage", "location of the old copy"),
    "storage.forget": AuditActionDescription("Removed a node from the storage", "address of the node"),
    "issuer.change": AuditActionDescription(
        "Added or edited an issuer", "name of the issuer", "`created` or `edited`, and the changed fields"
    ),
    "issuer.delete": AuditActionDescription("Deleted an issuer", "name of the issuer", "the issuer's settings"),
    "issuer.set_default": AuditActionDescription(
        "Changed the default issuer", "name of the issuer", "the previous and the new default"
    ),
    "issuer.test": AuditActionDescription("Tested an issuer", "name of the issuer"),
    "issuer.revoke": AuditActionDescription(
        "Revoked a certificate of a private CA", "name of the issuer", "the serial number and the subject"
    ),
    "issuer.restore_revocations": AuditActionDescription(
        "Restored revocations from an earlier CRL", "name of the issuer", "the number of serial numbers"
    ),
    "issuer.add_root": AuditActionDescription("Created a new root of the private CA", "name of the issuer"),
    "issuer.retire_root": AuditActionDescription(
        "Retired a root of a private CA", "name of the issuer", "subject and fingerprint"
    ),
    "issuer.roll_over": AuditActionDescription("Rotated the ACME account key at a CA", "name of the issuer"),
    "host.dismiss": AuditActionDescription(
        "Removed a host from the list", "owner and name of the host, or `silent hosts`"
    ),
    "finding.add": AuditActionDescription(
        "Imported discovered certificates from a file",
        "the certificates' names",
        "the number of certificates, and the first 40 serial numbers",
    ),
    "finding.leave": AuditActionDescription(
        "Ignored a discovered certificate", "the certificate's names", "the reason and the end date"
    ),
    "finding.assign": AuditActionDescription(
        "Changed the owner of a discovered certificate", "the certificate's names", "the previous and the new owner"
    ),
    "finding.delete": AuditActionDescription(
        "Deleted a discovered certificate", "the certificate's names", "the serial number and the issuer"
    ),
    "endpoint.change": AuditActionDescription(
        "Added or edited an endpoint", "owner and endpoint", "`created` or `edited`, and the changed fields"
    ),
    "endpoint.monitor_certificate": AuditActionDescription(
        "Added endpoints for a certificate", _CERTIFICATE, "the port, the agent and the hosts"
    ),
    "endpoint.confirm": AuditActionDescription(
        "Confirmed LAN addresses for automatic endpoints", _CERTIFICATE, "the addresses, the ports and the names"
    ),
    "endpoint.check": AuditActionDescription("Requested an endpoint check", "owner and endpoint"),
    "endpoint.remove": AuditActionDescription("Removed an endpoint", "owner and endpoint", "the endpoint's settings"),
    "host.redeliver": AuditActionDescription("Requested redeployment to a destination", "owner and name of the host"),
    "host.move_keys": AuditActionDescription(
        "Moved keys to a host", "owner and name of the host", "the numbers of ordered and skipped certificates"
    ),
    "host.lock_out": AuditActionDescription(
        "Locked a host out", "owner and name of the host", "the reason, and what is revoked"
    ),
    "host.invite": AuditActionDescription(
        "Created an enrollment token", "the certificate to install, or the owner of a new host"
    ),
    "host.cancel_invitation": AuditActionDescription(
        "Cancelled an install command", "the certificate to install", "who created the command"
    ),
    "host.propose": AuditActionDescription(
        "Proposed the certificates of a host", "name of the host", "the migration's ID, the issuer and the names"
    ),
    "host.sync": AuditActionDescription(
        "Requested certificate changes for the sites of a host",
        "name of the host",
        "`automatic` for automatic sync, the migration's ID, the issuer, the names, and removed certificates",
    ),
    "host.change_site": AuditActionDescription(
        "Changed a site automatically", "name of the host", "`repair`, `redirect` or `copy`, and the names"
    ),
    "host.confirm": AuditActionDescription(
        "Confirmed the proposal of a host",
        "name of the host",
        "the migration's ID, the issuer, the names, and any granted names",
    ),
    "host.decline": AuditActionDescription("Declined the proposal of a host", "name of the host", "the migration's ID"),
    "host.order": AuditActionDescription(
        "Requested the confirmed certificates of a host", "name of the host", "the primary names"
    ),
    "host.migrate": AuditActionDescription(
        "Reported the results of a proposal", "name of the host", "the result for each certificate"
    ),
    "host.update": AuditActionDescription(
        "Changed the sync permission of a host",
        "owner and name of the host",
        "the token, the old and the new issuer, and the granted and withdrawn names and zones",
    ),
    "host.join": AuditActionDescription("Enrolled a host", "name of the host", "the permissions of the host's token"),
    "checklist.change": AuditActionDescription(
        "Changed the Get started checklist", "the steps", "`dismissed` or `restored`"
    ),
    "receiver.change": AuditActionDescription(
        "Added or edited a receiver", "name of the receiver", "`created` or `edited`, and the changed fields"
    ),
    "receiver.pause": AuditActionDescription("Paused a receiver", "name of the receiver"),
    "receiver.resume": AuditActionDescription("Resumed a receiver", "name of the receiver"),
    "receiver.delete": AuditActionDescription("Deleted a receiver", "name of the receiver", "the receiver's settings"),
    "notification.test": AuditActionDescription("Sent a test notification", "name of the receiver"),
    "problem.begin": AuditActionDescription("Opened an alert", detail="the text of the alert"),
    "problem.end": AuditActionDescription("Closed an alert", detail="the alert, and whether it was resolved"),
    "problem.silence": AuditActionDescription(
        "Silenced an alert", "ID of the silence", "the end, the reason and the alert"
    ),
    "problem.dismiss": AuditActionDescription("Dismissed an alert", detail="the alert"),
    "problem.unsilence": AuditActionDescription(
        "Ended a silence", "ID of the silence", "the alert, and whether it ended or got worse"
    ),
    "dns_credentials.change": AuditActionDescription(
        "Added or edited DNS credentials", "name of the credentials", "`created` or `edited`, and the changed fields"
    ),
    "dns_credentials.delete": AuditActionDescription(
        "Deleted DNS credentials", "name of the credentials", "the settings, without secrets"
    ),
    "dns.test": AuditActionDescription("Tested a DNS zone", "provider and domain"),
    "ring.forget": AuditActionDescription("Removed a node from the cluster", "name of the node"),
    "ring.invite": AuditActionDescription("Invited nodes", "addresses of the nodes"),
    "ring.join": AuditActionDescription("Added a node to the cluster", "the invited address"),
    "config.reload": AuditActionDescription("Applied a changed configuration", "`config.yml`", "the changed settings"),
    "api_key.replace": AuditActionDescription("Rotated an API key", "name of the API key"),
    "api_key.end": AuditActionDescription("Revoked the previous API keys"),
    "api_key.add": AuditActionDescription("Detected a new API key in the configuration", "name of the API key"),
    WRONG_API_KEY_ACTION: AuditActionDescription("Tried to read with an invalid API key"),
    "api_key.remove": AuditActionDescription(
        "Detected that an API key was removed from the configuration", "name of the API key"
    ),
    DENIED_READ_ACTION: AuditActionDescription(
        "Tried to read without permission", "the requested object or page", "the method and the path"
    ),
    "audit.export": AuditActionDescription("Exported the audit log", "", "the file's checksum, or `interrupted`"),
    GAP_ACTION: AuditActionDescription("Detected a gap in the audit log", "the period", "the cause"),
    "login": AuditActionDescription("Logged in"),
    "login.refused": AuditActionDescription("Failed to log in"),
    "logout": AuditActionDescription("Logged out"),
}
"""All audit actions. Their names never change: programs that read the log rely on them, and the manual lists them."""
