"""Renders Jinja templates. Undefined names are errors, and all values are escaped."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, cast

import trio
from jinja2 import Environment, PackageLoader, StrictUndefined
from jinja2.ext import Extension
from markupsafe import Markup
from werkzeug.local import LocalProxy

from acme_manager import __version__
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.domain.certificates.certificate import is_server_certificate
from acme_manager.domain.certificates.custody import KeyHolder, Renewer
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.server.web.rendering import filters
from acme_manager.server.web.rendering.assets import get_asset_url, render_copy_button, render_icon
from acme_manager.server.web.rendering.features import get_features_in_use, shows_list_tools

# Control characters, and those that change the text's direction (Unicode TR 36, 3.2): they can disguise a name.
_INVISIBLE_CHARACTERS = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]"
)

_MARKUP_PATTERN = r"""
    (?<!\w)'[^'\n]*`[^'\n]*'(?!\w)  # quoted external text, which is not formatted
    | `[^`\n]+`  # code
    | \b\d{4}-\d\d-\d\d[ ]\d\d:\d\d[ ]UTC\b  # as in the reasons of plans (domain/renewal/plan.py)
"""
_MESSAGE_MARKUP = re.compile(f"({_MARKUP_PATTERN})", re.VERBOSE)
_MESSAGE_MARKUP_WITH_LINKS = re.compile(rf"({_MARKUP_PATTERN} | https://\S*[\w/=-])", re.VERBOSE)
_COPYABLE_COMMAND = re.compile("`(acme-manager-\\w+|systemctl|journalctl|vault) ")  # commands that users run verbatim
_MAX_LINK_TEXT_LENGTH = 80

_INDENTATION = re.compile(r"^[ \t]+", re.MULTILINE)
FLASH_MESSAGES: Mapping[str, str] = {
    "requested": "The certificate has been requested. You can follow the progress below.",
    "order-cancelled": "The order has been cancelled.",
    "dismissed": "The alert has been dismissed. You can repeat the request at any time.",
    "queued-request-removed": "The certificate request has been removed. Its approval requests are unchanged.",
    "install-command-cancelled": "The install command was cancelled.",
    "endpoint-confirmed": "Confirmed. The server checks each name once an agent has verified it.",
    "endpoint-saved": "Saved. The result of the first check appears on this page.",
    "endpoint-checked": "The endpoint has been checked.",
    "endpoint-due": "The check has been requested. A running agent reports the result in about a minute.",
    "endpoint-removed": "The endpoint is no longer monitored.",
    "finding-assigned": "The owner has been saved.",
    "finding-deleted": "The certificate has been deleted from the list.",
    "dismissed-alert": "The alert has been dismissed.",
    "dismissed-host": (
        "Removed from the list. A host keeps its access until its token is revoked, and is listed again as soon as its "
        "agent sends another report."
    ),
    "dismissed-with-tokens": "Removed, and unused agent tokens are revoked. The certificates stay valid.",
    "moving-keys": "The keys move at the next run of the agent. Earlier versions and backups keep their keys.",
    "host-keys-chosen": "Nothing was ordered. The host generates the keys of its new certificates.",
    "sync-allowed": "The host may now get certificates for its sites.",
    "grants-changed": "The granted names and zones were changed. The host keeps its certificates.",
    "sync-withdrawn": "The permission was withdrawn. The host keeps its certificates.",
    "redelivering": "The agent will redeploy the certificates within a minute, and then report the result.",
    "host-removed": (
        "The host's token has been revoked. Its certificates stay valid: if their keys may have leaked, use Replace key"
        " on the page of each certificate."
    ),
    "silenced": "The alert has been silenced.",
    "silence-ended": "The silence has ended.",
    "retrying": "All certificates that failed with this error are being retried, within the CAs' rate limits.",
    "renewing": "The renewal has started. The current certificate stays in use until the new one is ready.",
    "copy-forgotten": "The file gets no more reminders. To undo, download the key for its location again.",
    "renewal-paused": "Automatic renewal has been paused. To undo, select Resume renewal in the More menu.",
    "renewal-resumed": "Automatic renewal has been resumed.",
    "changed": "The certificate has been updated.",
    "changing": "A new certificate has been ordered. Your changes apply once it is issued.",
    "imported": "The certificate has been imported.",
    "new-key-required": "Get a new CSR, import its certificate, and revoke the old certificate at its CA.",
    "csr-canceled": "The CSR has been canceled.",
    "replacing-key": "The key replacement has started. The old certificate is revoked once the new one is issued.",
    "locked-out": "The host is locked out: its tokens are revoked, and the revocation of its certificates has started.",
    "locked-out-with-imported": "The host's tokens are revoked. Revoke its imported certificates at their CAs now.",
    "revoked": "The certificate has been revoked and deleted.",
    "earlier-revoked": (
        "Earlier versions are revoked, except those listed below as valid. Revoke imported versions at their CA."
    ),
    "restored": "The certificate has been restored.",
    "deleted": "The certificate has been deleted. It was not revoked, and stays valid until it expires.",
    "deleting": "The revocation has started. The certificate is deleted as soon as the CA confirms.",
    "token-renewable": "The token's holder can now renew it for up to a year, or up to the team's limit.",
    "token-extended": "The token has been extended. Its secret has not changed.",
    "token-changed": "The token has been updated. Its secret has not changed.",
    "token-limited": "The token can now read only the certificates that match its restrictions.",
    "serial-revoked": "The certificate has been revoked, and the CRL lists it.",
    "serial-already-revoked": "The certificate was already revoked, and the CRL lists it.",
    "unknown-serial-revoked": (
        "The CRL lists the serial number. If an existing or offline root has signed the certificate directly, the "
        "certificate stays valid until you revoke it with the root's own tool, and import the root's new CRL."
    ),
    "root-added": "The new root has been created. Hosts get it at their agent's next run.",
    "root-retired": "The root has been retired. Hosts stop trusting it at their agent's next run.",
    "token-revoked": "The token has been revoked.",
    "found": "The certificates have been imported. Unmanaged certificates are listed first.",
    "found-except-expired": "The valid certificates have been imported. The expired certificates were skipped.",
    "left-alone": "The certificate is now ignored. It and its renewals raise no alerts until the date that you chose.",
    "user-role-changed": "The role was changed. Tokens that the user has created stay valid.",
    "user-readmitted": "The user can log in again. Their earlier sessions and credentials stay invalid.",
    "restore-reviewed": "The review of the restore is complete. Certificates that were on hold can now be replaced.",
    "team-created": "The team has been created.",
    "team-changed": "The team has been saved. Saving a team does not revoke any existing tokens.",
    "issuer-inherited": "The issuer has inherited the grants.",
    "default-issuer-set": "The default issuer has been changed. Existing certificates keep their issuer.",
    "default-issuer-unset": "The issuer is no longer the default.",
    "issuer-deleted": "The issuer has been deleted.",
    "dns-credentials-deleted": "The DNS credentials have been deleted. Revoke them at the DNS provider too.",
    "receiver-saved": "The receiver has been saved. Select Send test to verify it.",
    "paused-receiver-saved": "The receiver has been saved, and is still paused.",
    "receiver-paused": "The receiver has been paused. If it has open incidents, close them manually.",
    "receiver-resumed": "The receiver has been resumed, and will be notified of the active alerts.",
    "receiver-deleted": "The receiver has been deleted.",
    "contact-changed": "The contact email has been saved.",
    "team-removed": "The team has been deleted. Its tokens stay valid, without the team's limits.",
    "team-removed-with-tokens": "The team has been deleted, and its tokens have been revoked.",
    "approval-queued": "An approval request has been sent. You don't need to submit the form again.",
    "approval-requested": "An approval request has been sent. Submit the form again once it is approved.",
    "approved": "The request has been approved.",
    "approved-in-part": "Your approval has been recorded. The request also needs the approval of another team.",
    "approved-in-vain": "The request has been approved, but the certificate can't be issued. The requester sees why.",
    "denied": "The request has been denied. Repeated requests are rejected for 30 days, unless you approve it.",
    "request-withdrawn": "The approval request has been withdrawn.",
    "withdrawn": "The approval has been withdrawn. Issued certificates stay valid, and are still renewed.",
    "client-approved": "The ACME client has been approved. From its next request, it has the token's permissions.",
    "client-refused": "The ACME client has been denied. Its requests now get an error that says so.",
    "clients-cleared": "The list has been cleared. ACME clients that still need a certificate will register again.",
    "started": "The bulk operation has been started.",
    "paused": "The bulk operation has been paused.",
    "resumed": "The bulk operation has been resumed.",
    "aborted": "The bulk operation has been aborted. Orders already in progress will still finish.",
    "forgotten": "The node has been removed from the cluster, and no longer counts towards the quorum.",
}
# Messages about work that continues in the background.
IN_PROGRESS_FLASH_KEYS = frozenset(
    {"requested", "retrying", "renewing", "changing", "deleting", "replacing-key", "locked-out"}
)


def _replace_invisible_characters(value: object) -> object:
    """Replace misleading characters in a template's output with the Unicode replacement character."""
    return _INVISIBLE_CHARACTERS.sub("\ufffd", value) if type(value) is str and not value.isprintable() else value


def _format_message_html(message: str, *, allow_links: bool = False) -> Markup:
    """Mark up code and times in a message. Markup is returned unchanged.

    If links are allowed, URLs become links too, such as the URL at which a CA unpauses names.
    """
    if isinstance(message, Markup):
        return message
    parts = (_MESSAGE_MARKUP_WITH_LINKS if allow_links else _MESSAGE_MARKUP).split(
        str(_replace_invisible_characters(message))
    )
    return Markup().join(_format_message_part_html(part) if index % 2 else part for index, part in enumerate(parts))


def _format_message_part_html(part: str) -> str:
    if part.startswith("`"):
        code = Markup("<code>{}</code>").format(part.strip("`"))
        if not _COPYABLE_COMMAND.match(part):
            return code
        return Markup('<span class="command">{}{}</span>').format(code, render_copy_button(part.strip("`")))
    if part.startswith("https:"):
        link = Markup('<a href="{}" rel="noopener noreferrer" target="_blank">{}</a>')
        return link.format(part, truncate_text(part, _MAX_LINK_TEXT_LENGTH))
    if part.startswith("'"):
        return part
    return filters.format_absolute_time(part.removesuffix(" UTC"))


def _render_copy_button(text: str, label: str = "Copy") -> Markup:
    """Return a copy button that copies the text as the page shows it."""
    return render_copy_button(cast("str", _replace_invisible_characters(text)), label)


def _allow_line_breaks(text: str, separator: str = ".") -> Markup:
    """Let a long text break after each separator, such as the dots of a domain."""
    return Markup("{}<wbr>").format(separator).join(str(_replace_invisible_characters(text)).split(separator))


class _StripIndentationExtension(Extension):
    """Removes the indentation of templates, which would make up a fifth of a page with a table."""

    def preprocess(self, source: str, name: str | None, filename: str | None = None) -> str:  # noqa: ARG002
        return _INDENTATION.sub("", source)


_TEMPLATE_REFERENCE = re.compile(r"{%-? *(?:extends|import|include) '([^']+)'")
_compiled_templates = set[str]()
_environment = Environment(
    loader=PackageLoader("acme_manager.server.web"),
    autoescape=True,
    finalize=_replace_invisible_characters,
    undefined=StrictUndefined,
    trim_blocks=True,
    extensions=[_StripIndentationExtension],
    auto_reload=False,
)
_environment.globals.update(
    asset=get_asset_url, icon=render_icon, copy_button=_render_copy_button, version=__version__, **filters.GLOBALS
)
_environment.globals["uses"] = LocalProxy(get_features_in_use)  # a global, because imported macros have no context
_environment.globals.update(Renewer=Renewer, KeyHolder=KeyHolder)
_environment.globals.update(shows_list_tools=shows_list_tools, is_server_certificate=is_server_certificate)
_environment.filters.update(breakable=_allow_line_breaks, message=_format_message_html, **filters.FILTERS)


async def render_template(template: str, context: dict[str, Any]) -> str:
    """Render a template, yielding to other tasks in between. On first use, it is compiled in a thread."""
    if template not in _compiled_templates:
        await trio.to_thread.run_sync(compile_template_with_dependencies, template)
    pieces = list[str]()
    checkpoints = PeriodicYielder()
    for piece in _environment.get_template(template).generate(context):
        pieces.append(piece)
        await checkpoints.yield_if_due()
    return "".join(pieces)


def compile_template_with_dependencies(template: str) -> None:
    """Compile a template, and all templates that it extends, imports or includes."""
    _environment.get_template(template)
    loader = _environment.loader
    assert loader is not None
    for dependency in _TEMPLATE_REFERENCE.findall(loader.get_source(_environment, template)[0]):
        if dependency not in _compiled_templates:
            compile_template_with_dependencies(dependency)
    _compiled_templates.add(template)
