"""Stores contexts: named servers with their TLS settings and credentials."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from acme_manager.admin_cli.local_io.files import write_file
from acme_manager.admin_cli.messages.errors import InvalidInput, NoAccess
from acme_manager.common.portable.server_url import normalize_server_url

PIN_PREFIX = "sha256//"
CONTEXT_VARIABLE = "ACME_MANAGER_CONTEXT"
PLAIN_HTTP_VARIABLE = "ACME_MANAGER_ALLOW_PLAIN_HTTP"
DEFAULT_SERVER_PORT = 8989


class Context(NamedTuple):
    """A server, how to verify it, and the credentials for it.

    `urls` has one URL for each known node, without `/api/v1`. With `pinned_keys`, the server must have one of these
    public keys. Otherwise its certificate must come from a CA in `ca_file`, or from a CA that the system trusts.
    """

    urls: tuple[str, ...]
    name: str = ""  # empty if the context comes from environment variables
    api_key: str = ""
    token: str = ""
    pinned_keys: tuple[str, ...] = ()
    ca_file: str = ""
    client_cert_file: str = ""
    client_key_file: str = ""
    allow_plain_http: bool = False  # secrets may go to these `urls` even if they are remote and have no TLS

    def __repr__(self) -> str:
        return f"Context(name={self.name!r}, urls={self.urls!r})"  # without the credentials


class ContextStore:
    """The contexts in the user's configuration file. `current` is the name of the default context, or empty."""

    def __init__(self) -> None:
        """Read the file, if it exists. Raises InvalidInput."""
        self.path = locate_config_folder() / "contexts.json"
        self.contexts: dict[str, Context] = {}
        self.current = ""
        try:
            document = json.loads(self.path.read_bytes())
            self.contexts = {name: _decode_context(name, fields) for name, fields in document["contexts"].items()}
            self.current = str(document["current"])
        except (FileNotFoundError, NotADirectoryError):
            pass
        except OSError as error:
            raise InvalidInput(f"can't read {self.path}: {error.strerror}") from None
        except (ValueError, LookupError, TypeError, AttributeError):
            raise InvalidInput(f"{self.path} is damaged", "Delete the file, and run 'acme-manager login'.") from None

    @property
    def selected(self) -> str:
        """The name of the context that commands use by default: from the variable, or else `current`."""
        return _get_variable(CONTEXT_VARIABLE) or self.current

    def get(self, name: str) -> Context:
        """Return a context by its name. Raises InvalidInput."""
        if name not in self.contexts:
            raise InvalidInput(f"there is no context '{name}'", "Run 'acme-manager context list' to see the contexts.")
        return self.contexts[name]

    def find_by_urls(self, urls: tuple[str, ...]) -> Context | None:
        """Return a context that has all of these URLs, preferably the current context."""
        matches = [context for context in self.contexts.values() if set(urls) <= set(context.urls)]
        return max(matches, key=lambda context: context.name == self.current, default=None)

    def save(self) -> None:
        """Write the file so that only the user can read it. Raises CliError."""
        contexts = {
            name: {field: value for field, value in context._asdict().items() if value and field != "name"}
            for name, context in self.contexts.items()
        }
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise InvalidInput(
                f"can't create {self.path.parent}: {error.strerror}",
                "Set ACME_MANAGER_CONFIG_DIR to a folder that you can write to.",
            ) from None
        document = json.dumps({"current": self.current, "contexts": contexts}, indent=2)
        write_file(self.path, f"{document}\n".encode(), private=True)


def _decode_context(name: str, fields: Mapping[str, Any]) -> Context:
    return Context(
        urls=parse_server_urls(",".join(fields["urls"]), f"the URL of the context '{name}'"),
        name=name,
        api_key=str(fields.get("api_key", "")),
        token=str(fields.get("token", "")),
        pinned_keys=tuple(fields.get("pinned_keys", ())),
        ca_file=str(fields.get("ca_file", "")),
        client_cert_file=str(fields.get("client_cert_file", "")),
        client_key_file=str(fields.get("client_key_file", "")),
        allow_plain_http=fields.get("allow_plain_http") is True,
    )


def locate_config_folder() -> Path:
    """Return the folder for this user's contexts. As with gh, macOS uses `~/.config` too."""
    configured = os.environ.get("ACME_MANAGER_CONFIG_DIR")
    if configured:
        return Path(configured)
    base = os.environ.get("APPDATA" if sys.platform == "win32" else "XDG_CONFIG_HOME")
    return Path(base or os.path.expanduser("~/.config"), "acme-manager")  # noqa: PTH111 works without a home folder


def select_context(name: str = "") -> Context:
    """Return the context for a command: the named context, or else environment variables and the current context.

    Stored credentials are only ever combined with the URLs that they were stored for. Raises CliError.
    """
    if name:
        return ContextStore().get(name)
    overrides = _read_environment_overrides()
    url_list = _get_variable("ACME_MANAGER_URL")
    name = _get_variable(CONTEXT_VARIABLE)
    if name and url_list:
        raise InvalidInput(f"{CONTEXT_VARIABLE} and ACME_MANAGER_URL both select a server", "Unset one of the two.")
    if name:
        return ContextStore().get(name)._replace(**overrides)
    if url_list:
        urls = parse_server_urls(url_list, "ACME_MANAGER_URL")
        stored = ContextStore().find_by_urls(urls) or Context(urls)
        if _get_variable(PLAIN_HTTP_VARIABLE).lower() in {"1", "true"}:  # only for the server that the variables name
            overrides["allow_plain_http"] = True
        return stored._replace(urls=urls, **overrides)
    store = ContextStore()
    if store.current not in store.contexts:
        advice = "Run 'acme-manager login URL', or set ACME_MANAGER_URL and ACME_MANAGER_API_KEY or ACME_MANAGER_TOKEN."
        if store.contexts:
            advice = f"Run 'acme-manager context use NAME' with one of: {', '.join(store.contexts)}."
        raise NoAccess("no server is selected", advice)
    return store.get(store.current)._replace(**overrides)


def _read_environment_overrides() -> dict[str, Any]:
    """Return the fields of a context that variables replace. A variable also clears the stored alternative."""
    overrides: dict[str, Any] = {}
    api_key = _get_variable("ACME_MANAGER_API_KEY")
    token = _get_variable("ACME_MANAGER_TOKEN")
    if api_key or token:
        overrides.update(api_key=api_key, token=token)
    else:
        _reject_empty_credentials()
    pins = _get_variable("ACME_MANAGER_PINNED_KEY")
    ca_file = _get_variable("ACME_MANAGER_CA_FILE")
    if pins or ca_file:
        overrides.update(pinned_keys=parse_pins(pins, "ACME_MANAGER_PINNED_KEY") if pins else (), ca_file=ca_file)
    client_cert_file = _get_variable("ACME_MANAGER_CLIENT_CERT_FILE")
    if client_cert_file:
        overrides.update(
            client_cert_file=client_cert_file, client_key_file=_get_variable("ACME_MANAGER_CLIENT_KEY_FILE")
        )
    return overrides


def _reject_empty_credentials() -> None:
    """Raise NoAccess if a script's secret is missing. The saved credentials may have more rights than that secret."""
    for name in ("ACME_MANAGER_API_KEY", "ACME_MANAGER_TOKEN"):
        if name in os.environ:
            raise NoAccess(
                f"{name} is set, but empty", "Set the secret, or unset the variable to use your saved login."
            )


def _get_variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def parse_server_urls(text: str, source: str) -> tuple[str, ...]:
    """Return the normalized URLs in a comma-separated list. Raises InvalidInput, which never quotes the text."""
    try:
        return tuple(normalize_server_url(url.strip()) for url in text.strip(", ").split(","))
    except ValueError:
        raise InvalidInput(
            f"{source} is not a valid server URL",
            "Use a URL like https://acme.example.com:8989, without a user name, password or query.",
        ) from None


def parse_pins(text: str, source: str) -> tuple[str, ...]:
    """Return the public key pins in a list that is separated by commas, or as in curl. Raises InvalidInput."""
    digests = [pin.removeprefix(PIN_PREFIX) for pin in re.split(r"[\s,;]+", text) if pin]
    if not digests or not all(re.fullmatch("[A-Za-z0-9+/]{43}=", digest) for digest in digests):
        raise InvalidInput(
            f"{source} must be {PIN_PREFIX} followed by a SHA-256 hash in base64",
            "'acme-manager-server init' prints the pin, and the server logs it as tls_key at each start.",
        )
    return tuple(PIN_PREFIX + digest for digest in digests)
