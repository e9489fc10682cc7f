"""`acme-manager login`, `logout` and `whoami`."""

from __future__ import annotations

import base64
import os
import re
from contextlib import closing
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlsplit

import click

from acme_manager.admin_cli.api.client import AnonymousClient
from acme_manager.admin_cli.api.connection import Connection, UntrustedServer
from acme_manager.admin_cli.api.contexts import (
    CONTEXT_VARIABLE,
    DEFAULT_SERVER_PORT,
    Context,
    ContextStore,
    parse_pins,
    parse_server_urls,
)
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.local.context import describe_identity
from acme_manager.admin_cli.local_io.output import (
    can_prompt,
    confirm,
    print_fields,
    print_json,
    print_note,
    read_secret,
)
from acme_manager.admin_cli.messages.errors import ApiError, InvalidInput, NoAccess
from acme_manager.admin_cli.messages.text import format_time_with_distance
from acme_manager.admin_cli.parsing.command import command

_OVERRIDING_VARIABLES = (CONTEXT_VARIABLE, "ACME_MANAGER_URL", "ACME_MANAGER_API_KEY", "ACME_MANAGER_TOKEN")
_INVITATION_PATH = "/ui/invitation?code="
_PROBE_TIMEOUT_SECONDS = 10.0
_FILE = click.Path(readable=False)


@command(
    "login",
    examples="""
    acme-manager login https://acme.example.com:8989
    # In a script, with the pin that 'acme-manager-server init' printed
    acme-manager login https://10.0.0.1:8989 --pinned-key "$PIN" --secret-file api-key.txt
    # A second server, with all nodes of its cluster
    acme-manager login https://10.0.1.1:8989,https://10.0.1.2:8989 --context staging --ca-file ca.pem
    """,
)
@click.argument("url", required=False)
@click.option("--secret-file", type=_FILE, metavar="FILE", help="Read the admin API key or API token from this file.")
@click.option("--pinned-key", metavar="sha256//PIN", help="Accept only a server with this public key.")
@click.option("--ca-file", type=_FILE, metavar="FILE", help="Trust the CA certificates in this PEM file.")
@click.option("--client-cert-file", type=_FILE, metavar="FILE", help="Present this client certificate (mutual TLS).")
@click.option("--client-key-file", type=_FILE, metavar="FILE", help="The private key of the client certificate.")
@click.option(
    "--allow-plain-http", is_flag=True, help="Send secrets to this server's http:// URL, for example through a VPN."
)
@click.pass_obj
def login(
    session: Session, /, url: str | None, secret_file: str | None, *, allow_plain_http: bool, **tls_options: str | None
) -> None:
    """Log in to a server with an admin API key or an API token.

    The command asks for the secret, or reads it from standard input. If your system does not trust the server's
    certificate, the command shows the server's public key pin, and asks whether to trust that key. For a host name
    without https:// and without a port, the command tries port 443, and then port 8989.

    If you have an invitation link, enter the link as the secret. The command then shows your new API key once.

    The server and the secret are saved as the current context, in a file that only you can read. --context names the
    context. A context can have both an admin API key and an API token: log in once with each. The token is then used
    for private keys, and by default for requesting certificates.
    """
    store = ContextStore()
    context = _apply_tls_options(_select_context_for_login(store, url, session.context_name), tls_options)
    if allow_plain_http:
        context = context._replace(allow_plain_http=True)
    context = _establish_trust(context, may_ask=not (tls_options["pinned_key"] or tls_options["ca_file"]))
    secret = read_secret("Admin API key or API token", secret_file, "--secret-file").removeprefix("Bearer ")
    if _INVITATION_PATH in secret:
        secret = _accept_invitation(session, context, secret)
    if _is_api_token(secret):
        context = context._replace(token=secret)
        candidate = context._replace(api_key="")
    else:
        context = context._replace(api_key=secret)
        candidate = context
    try:
        identity = session.create_client(candidate).get("/whoami")
    except ApiError as error:
        if error.status == 404:
            raise NoAccess(
                f"{context.urls[0]} has no ACME Manager API, or the server is older than this program",
                "Nothing was saved. Use the address of the web UI, without /ui/. The default port is 8989.",
            ) from None
        if error.status == 401:
            error.advice = "Nothing was saved. Check that you copied the whole secret, and that it is for this server."
        raise
    store.contexts[context.name] = context
    store.current = context.name
    store.save()
    session.print_result(
        {"context": context.name, "urls": context.urls, "identity": identity},
        f"Logged in to {context.urls[0]} as {describe_identity(identity)}. The current context is '{context.name}'.",
    )
    if context.api_key and not candidate.api_key:
        print_note("The context also has an admin API key, which most commands use. To remove it, log out first.")
    for variable in _OVERRIDING_VARIABLES:
        if os.environ.get(variable):
            print_note(f"Warning: {variable} is set, and takes precedence over the context.", "yellow")


def _accept_invitation(session: Session, context: Context, link: str) -> str:
    """Exchange a link for an API key. The key is shown at once, so that a later failure can't lose the key."""
    with closing(AnonymousClient(context, session.timeout_seconds)) as client:
        api_key: str = client.post("/users/accept", {"code": link.partition(_INVITATION_PATH)[2]})["api_key"]
    print_note("Save your API key, which you need for the web UI. It is shown only now:")
    print_note(api_key)
    return api_key


def _resolve_server_urls(url_list: str) -> tuple[str, ...]:
    """Parse the URLs. Hosts without a scheme and port get the default port, unless port 443 has the server."""
    if _INVITATION_PATH in url_list:
        raise InvalidInput(
            "an invitation link is a secret, and other users can see the arguments of a command",
            f"Run 'acme-manager login {url_list.partition(_INVITATION_PATH)[0]}', and paste the link as the secret.",
        )
    urls = parse_server_urls(url_list, "URL")
    if re.search("[:/]", url_list):
        return urls
    open_url = next(filter(_accepts_connection, urls), None)
    if open_url and not _is_other_website(open_url):
        return urls
    urls_with_port = tuple(f"{url}:{DEFAULT_SERVER_PORT}" for url in urls)
    if any(map(_accepts_connection, urls_with_port)):
        return urls_with_port
    if open_url:
        raise NoAccess(
            f"{open_url} has no ACME Manager API, and port {DEFAULT_SERVER_PORT} accepts no HTTPS connection",
            "Check that the server is running. Use the full address of the web UI, without /ui/.",
        )
    return urls


def _is_other_website(url: str) -> bool:
    """Return True if an anonymous API request gets a page, a redirect or 404, where ACME Manager answers 401.

    Other errors prove nothing: a proxy in front of the server may require a client certificate.
    """
    try:
        with (
            closing(Connection(url, Context((url,)), verify=False)) as connection,
            connection.send("GET", "/api/v1/whoami", {}, None, _PROBE_TIMEOUT_SECONDS) as response,
        ):
            return response.status < 400 or response.status == 404
    except (NoAccess, OSError, HTTPException):
        return False


def _accepts_connection(url: str) -> bool:
    try:
        Connection(url, Context((url,)), verify=False).close()
    except NoAccess:
        return False
    return True


def _select_context_for_login(store: ContextStore, url_list: str | None, name: str) -> Context:
    """Return the stored context for these URLs, or a new context. New URLs never inherit stored credentials."""
    if url_list is None:
        if (name or store.selected) not in store.contexts:
            raise InvalidInput("the server's URL is missing", "Run: acme-manager login https://acme.example.com:8989")
        return store.get(name or store.selected)
    urls = _resolve_server_urls(url_list)
    stored = store.contexts.get(name) if name else store.find_by_urls(urls)
    if stored is not None and set(urls) <= set(stored.urls):
        return stored._replace(urls=urls) if name else stored
    name = name or urlsplit(urls[0]).netloc
    replaced = store.contexts.get(name)
    if replaced is not None and set(replaced.urls).isdisjoint(urls) and (replaced.api_key or replaced.token):
        raise InvalidInput(
            f"the context '{name}' has credentials for another server, {replaced.urls[0]}",
            f"Choose another name with --context, or first run: acme-manager context delete {name}",
        )
    return Context(urls, name)


def _apply_tls_options(context: Context, options: dict[str, str | None]) -> Context:
    paths = {name: str(Path(text).absolute()) for name, text in options.items() if text and name.endswith("_file")}
    pins = options["pinned_key"]
    if pins is not None and "ca_file" in paths:
        raise InvalidInput("--pinned-key and --ca-file exclude each other")
    if "client_key_file" in paths and "client_cert_file" not in paths:
        raise InvalidInput("--client-key-file needs --client-cert-file")
    if pins is not None:
        context = context._replace(pinned_keys=parse_pins(pins, "--pinned-key"), ca_file="")
    if "ca_file" in paths:
        context = context._replace(pinned_keys=(), ca_file=paths["ca_file"])
    if "client_cert_file" in paths:
        context = context._replace(
            client_cert_file=paths["client_cert_file"], client_key_file=paths.get("client_key_file", "")
        )
    return context


def _establish_trust(context: Context, *, may_ask: bool) -> Context:
    """Verify every reachable node. Return the context, with new pins if the user has confirmed them."""
    reachable_urls = []
    unreachable: list[NoAccess] = []
    untrusted: list[UntrustedServer] = []
    for url in context.urls:
        try:
            Connection(url, context).close()
        except UntrustedServer as error:
            untrusted.append(error)
        except NoAccess as error:
            unreachable.append(error)
            continue
        reachable_urls.append(url)
    if not reachable_urls:
        raise unreachable[0]
    for failure in unreachable:
        print_note(f"Warning: {failure.message}", "yellow")
    if not untrusted:
        return context
    if not may_ask:
        raise NoAccess(untrusted[0].message, "No secret was sent. Check the value of --pinned-key or --ca-file.")
    pins = _fetch_pins(reachable_urls, context)
    _confirm_pins(pins, untrusted[0].message)
    return context._replace(pinned_keys=pins, ca_file="")


def _fetch_pins(urls: list[str], context: Context) -> tuple[str, ...]:
    pins = []
    for url in urls:
        if not url.startswith("https:"):
            raise InvalidInput(f"{url} has no TLS, but other nodes have", "Use https:// for all nodes.")
        with closing(Connection(url, context, verify=False)) as connection:
            pins.append(connection.get_server_pin())
    return tuple(dict.fromkeys(pins))


def _confirm_pins(pins: tuple[str, ...], reason: str) -> None:
    instructions = (
        f"The server presents this public key pin:\n\n    {','.join(pins)}\n\n"
        "Compare it with the pin that 'acme-manager-server init' printed, or with tls_key in the server's log."
    )
    if not can_prompt():
        raise NoAccess(reason, f"{instructions}\nThen repeat the command with --pinned-key PIN, or use --ca-file FILE.")
    print_note(f"Warning: {reason}", "yellow")
    print_note(instructions)
    print_note("If the certificate is from your own CA, answer no, and use --ca-file: a renewal may change the key.")
    confirm("Trust this key?", yes=False)


def _is_api_token(secret: str) -> bool:
    """Return whether a secret has the form of an API token: `ID:SECRET` in base64."""
    try:
        text = base64.b64decode(secret + "=" * (-len(secret) % 4), validate=True).decode("ascii")
    except ValueError:
        return False
    return ":" in text and text.isprintable()


@command(
    "logout",
    examples="""
    acme-manager logout
    acme-manager logout --context staging
    """,
)
@click.pass_obj
def logout(session: Session) -> None:
    """Remove the saved credentials of the current context.

    The context keeps its URL and pin for the next login. The key or token stays valid on the server: to end its
    access, use 'acme-manager token revoke'.
    """
    store = ContextStore()
    if not (session.context_name or store.selected):
        raise InvalidInput("there is no current context", "Run 'acme-manager context list' to see the contexts.")
    context = store.get(session.context_name or store.selected)
    store.contexts[context.name] = context._replace(api_key="", token="")
    store.save()
    session.print_result({"context": context.name}, f"Logged out of '{context.name}'.")


@command("whoami", examples="acme-manager whoami")
@click.pass_obj
def whoami(session: Session) -> None:
    """Show who you are on the server, and what you may do.

    With both an admin API key and an API token, the command shows the key. 'acme-manager context show' checks both.
    """
    identity = session.client.get("/whoami")
    context = session.client.context
    if session.json:
        print_json({**identity, "context": context.name, "urls": context.urls})
        return
    print_fields(
        [
            ("Logged in as", describe_identity(identity)),
            ("Server", context.urls),
            ("Server version", identity["server_version"]),
            ("Context", context.name),
            ("Token ID", identity["token_id"]),
            ("Scopes", identity["scopes"]),
            ("Allowed names", identity["domains"]),
            ("Allowed issuers", identity["issuers"]),
            ("Expires", format_time_with_distance(identity["expires_at"])),
        ]
    )
