"""Builds the instructions for installing a certificate on a host, for each kind of server."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from pathlib import PurePosixPath
from urllib.parse import quote

import msgspec
import yaml
from markupsafe import Markup

from acme_manager.domain.certificates.certificate import Certificate, is_server_certificate
from acme_manager.domain.certificates.chain import build_download_file_name
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import quote_domain_for_api_path
from acme_manager.domain.hosts.service_snippets import (
    AGENT_CERTIFICATE_FOLDER,
    APACHE,
    CADDY,
    HAPROXY,
    NGINX,
    TOMCAT,
    SetupStep,
    WebServerSnippet,
    build_agent_config_entry,
    format_config_entry_as_yaml,
    list_certificate_file_paths,
)
from acme_manager.server.http_server.endpoint import ServerEndpoint

_AGENT_TOKEN_FILE = "/etc/acme-manager/token"  # noqa: S105 a path
# The secret in the agent's file stops working once the agent has rotated it.
_SCRIPT_TOKEN_FILE = "/etc/acme-manager/script-token"  # noqa: S105 a path
_AGENT_REQUIRED_NOTE = Markup(
    'First <a href="manual/deployment/agent.html#configure-the-agent-manually">install the agent</a>, which also '
    "deploys every renewal. If the host already runs the agent, only add the entry under <code>certificate:</code> "
    "to its configuration. The agent's token must have access to this certificate. The files are written to the "
    "agent's <code>certificate_dir</code>."
)
_START_AGENT_COMMANDS = ("systemctl enable acme-manager-client", "systemctl restart acme-manager-client")
_CONFIG_FILE = "/etc/acme-manager/client-config.yml"
_EXAMPLE_URL = "https://service.example.com/"
_DOWNLOADED_FILES_CAPTION = "With the downloaded files"
_AGENT_FILES_CAPTION = "With the agent's files (`formats: [fullchain]`; set `owner` to let another user read them)"
_AGENT_KEYSTORE_CAPTION = "With the agent's file (`formats: [pkcs12]` and `format_password: changeit`)"
_BROWSER_NOTE = (
    "Import the PKCS#12 file. On Windows and macOS, open the file, which installs it for Chrome, Edge and Safari. In "
    "Firefox, select Settings, Privacy & Security, View Certificates, Your Certificates, Import."
)
_SERVERS = (NGINX, APACHE, HAPROXY, CADDY, TOMCAT)


class SetupGuide(msgspec.Struct, frozen=True, kw_only=True):
    """The setup steps for one kind of server, with an optional `note`.

    With `is_client_usage`, the steps use a client certificate instead of installing a certificate.
    """

    name: str
    steps: Sequence[SetupStep]
    note: str = ""
    is_client_usage: bool = False
    uses_agent: bool = False


def build_installation_guides(
    certificate: Certificate,
    endpoint: ServerEndpoint,
    token: str = "TOKEN",  # noqa: S107 a placeholder
    *,
    client_only: bool = False,
) -> Sequence[SetupGuide]:
    """Return the guides that install a certificate on a host whose token may read it.

    A `client_only` certificate gets guides for calling a service. There are no guides for an ACME client's certificate,
    which the client installs, or for the server's own certificate, which no token can read.
    """
    if certificate.renewer is Renewer.CLIENT or is_server_certificate(certificate):
        return ()
    save_token = _build_save_token_step(token, _AGENT_TOKEN_FILE)
    curl_guide = SetupGuide(
        name="With curl, for anything else",
        steps=(
            _build_save_token_step(token, _SCRIPT_TOKEN_FILE),
            SetupStep(_build_curl_download_commands(certificate, endpoint)),
        ),
        note="Requires jq. After each renewal, repeat step 2 in the same directory, and reload the service.",
    )
    if client_only:
        agent_guides = (
            (_build_agent_guide_for_client_certificate(certificate, endpoint, save_token),)
            if certificate.is_key_on_server
            else ()
        )
        return (*agent_guides, curl_guide, *_build_client_certificate_usage_guides(certificate))
    if not certificate.is_key_on_server:
        windows = SetupStep(
            f"certreq -accept .\\{build_download_file_name(certificate, '.crt')}", "PowerShell, as administrator"
        )
        note = "For a key that was created with certreq. First download the certificate."
        return SetupGuide(name="Windows, IIS", steps=(windows,), note=note), curl_guide
    return (
        *(_build_agent_guide_for_server(certificate, endpoint, save_token, server) for server in _SERVERS),
        SetupGuide(
            name="Windows, IIS",
            steps=(SetupStep(_build_iis_import_script(certificate), "PowerShell, as administrator"),),
            note="First get the PKCS#12 file from the menu Download.",
        ),
        curl_guide,
    )


def _build_save_token_step(token: str, path: str) -> SetupStep:
    commands = f"mkdir -p /etc/acme-manager\ninstall -m 600 /dev/stdin {path} <<'END'\n{token}\nEND"
    return SetupStep(commands, "Run as root")


def _build_agent_guide_for_server(
    certificate: Certificate, endpoint: ServerEndpoint, save_token: SetupStep, server: WebServerSnippet
) -> SetupGuide:
    verb = "restart" if server.service.startswith("tomcat") else "reload"
    entry = build_agent_config_entry(certificate)
    common = yaml.safe_dump(
        {"common": {"certificate_dir": AGENT_CERTIFICATE_FOLDER, **server.common, "cmd_enabled": True}}
    )
    lines = format_config_entry_as_yaml({**entry, **server.more, "post_cmd_run": f"systemctl {verb} {server.service}"})
    paths = list_certificate_file_paths(server, entry)
    start = list(_START_AGENT_COMMANDS)
    if any(shlex.quote(path.replace("*", "")) != path.replace("*", "") for path in paths):
        # Quoting rules differ between servers, and nginx can't escape `$`, so use symlinks with plain names.
        links = [
            str(PurePosixPath("/etc/ssl", build_download_file_name(certificate, extension)))
            for extension in server.files
        ]
        start += [f"ln -sfn {shlex.quote(path)} {link}" for path, link in zip(paths, links, strict=True)]
        paths = links
    return SetupGuide(
        name=server.name,
        steps=(
            save_token,
            SetupStep(f"{common}certificate:\n{lines}", f"Add to {_CONFIG_FILE}"),
            _build_agent_environment_step(endpoint),
            SetupStep("\n".join(start), "Run as root"),
            SetupStep(server.lines.format(*paths), f"Add to {server.where}"),
        ),
        note=Markup(" ").join((_AGENT_REQUIRED_NOTE, server.note)),
        uses_agent=True,
    )


def _build_agent_environment_step(endpoint: ServerEndpoint) -> SetupStep:
    flags = " ".join(("-client.pull-only", *endpoint.agent_flags))
    settings = f"ACME_MANAGER_URL={shlex.quote(f'{endpoint.url}/api/v1')}\nFLAGS={shlex.quote(flags)}"
    return SetupStep(settings, "Set in /etc/default/acme-manager-client")


def _build_agent_guide_for_client_certificate(
    certificate: Certificate, endpoint: ServerEndpoint, save_token: SetupStep
) -> SetupGuide:
    common = yaml.safe_dump({"common": {"certificate_dir": AGENT_CERTIFICATE_FOLDER}})
    lines = format_config_entry_as_yaml({**build_agent_config_entry(certificate), "formats": ["fullchain"]})
    return SetupGuide(
        name="With the agent",
        steps=(
            save_token,
            SetupStep(f"{common}certificate:\n{lines}", f"Add to {_CONFIG_FILE}"),
            _build_agent_environment_step(endpoint),
            SetupStep("\n".join(_START_AGENT_COMMANDS), "Run as root"),
        ),
        note=_AGENT_REQUIRED_NOTE,
        uses_agent=True,
    )


def _build_client_certificate_usage_guides(certificate: Certificate) -> Sequence[SetupGuide]:
    """Return recipes for calling a service with a client certificate, with downloaded files and with the agent's."""
    agent_chain, agent_key = list_certificate_file_paths(NGINX, build_agent_config_entry(certificate))
    chain, key, keystore = (
        build_download_file_name(certificate, extension) for extension in (".fullchain.pem", ".key", ".p12")
    )
    keystore_steps = []
    if not certificate.is_key_on_server:
        command = f"openssl pkcs12 -export -in {chain} -inkey {key} -out {keystore}"
        keystore_steps.append(SetupStep(command, "Create the PKCS#12 file on the host that has the private key"))
    steps_by_client = {
        "curl": [
            SetupStep(_format_curl_call(chain, key), _DOWNLOADED_FILES_CAPTION),
            SetupStep(_format_curl_call(agent_chain, agent_key), _AGENT_FILES_CAPTION),
        ],
        "Python": [
            SetupStep(_format_python_call(chain, key), _DOWNLOADED_FILES_CAPTION),
            SetupStep(_format_python_call(agent_chain, agent_key), _AGENT_FILES_CAPTION),
        ],
        "Java": [
            *keystore_steps,
            SetupStep(_format_java_call(keystore, "PASSWORD"), "With the PKCS#12 file and its password"),
            SetupStep(
                _format_java_call(agent_chain.removesuffix(".fullchain.pem") + ".p12", "changeit"),
                _AGENT_KEYSTORE_CAPTION,
            ),
        ],
        "a browser": keystore_steps,
        "nginx as a proxy": [SetupStep(_format_nginx_proxy(agent_chain, agent_key), _AGENT_FILES_CAPTION)],
    }
    notes = {"a browser": _BROWSER_NOTE, "nginx as a proxy": "Set the agent's `post_cmd_run` to reload nginx."}
    return [
        SetupGuide(name=f"Call a service with {client}", steps=steps, note=notes.get(client, ""), is_client_usage=True)
        for client, steps in steps_by_client.items()
    ]


def _format_curl_call(chain_path: str, key_path: str) -> str:
    return f"curl --cert {shlex.quote(chain_path)} \\\n  --key {shlex.quote(key_path)} \\\n  {_EXAMPLE_URL}"


def _format_python_call(chain_path: str, key_path: str) -> str:
    return (
        f'requests.get("{_EXAMPLE_URL}", cert=(\n    {_double_quote(chain_path)},\n    {_double_quote(key_path)},\n))'
    )


def _format_java_call(keystore_path: str, password: str) -> str:
    return (
        f"java -Djavax.net.ssl.keyStore={shlex.quote(keystore_path)} \\\n"
        f"  -Djavax.net.ssl.keyStorePassword={password} -jar app.jar"
    )


def _format_nginx_proxy(chain_path: str, key_path: str) -> str:
    return (
        f"proxy_pass {_EXAMPLE_URL};\n"
        f"proxy_ssl_certificate {_double_quote(chain_path)};\n"
        f"proxy_ssl_certificate_key {_double_quote(key_path)};"
    )


def _double_quote(path: str) -> str:
    return json.dumps(path, ensure_ascii=False)


def _build_curl_download_commands(certificate: Certificate, endpoint: ServerEndpoint) -> str:
    """Return commands that keep the token out of process arguments, and keep the old files if the server is down."""
    issuer, name = (quote(part, safe="") for part in (certificate.issuer, certificate.name))
    domain = quote_domain_for_api_path(certificate.domain)
    url = f"{endpoint.url}/api/v1/certificate/{issuer}/{domain}" + (f"?name={name}" if name else "")
    response_file, chain_file, key_file = (
        build_download_file_name(certificate, extension) for extension in (".json", ".fullchain.pem", ".key")
    )
    jq_filter = ".cert" if certificate.bundle else ".cert, .ca_issuer"
    steps = [
        f"printf 'Authorization: Bearer %s' \"$(cat {_SCRIPT_TOKEN_FILE})\" |\n"
        f"  curl {endpoint.curl_options} -H @- -o {response_file} {shlex.quote(url)}",
        f"jq -r '{jq_filter}' {response_file} > {chain_file}",
        *([f"jq -r .private_key {response_file} > {key_file}"] if certificate.is_key_on_server else []),
        f"rm {response_file}",
    ]
    return "umask 077\n" + " &&\n".join(steps)


def _build_iis_import_script(certificate: Certificate) -> str:
    host = certificate.domain.replace("'", "''")
    return f"""\
$new = Import-PfxCertificate -FilePath .\\{build_download_file_name(certificate, ".p12")} `
  -CertStoreLocation Cert:\\LocalMachine\\My -Password (Read-Host -AsSecureString 'Password')
New-WebBinding -Name 'Default Web Site' -Protocol https -Port 443 -HostHeader '{host}' -SslFlags 1
$binding = Get-WebBinding -Name 'Default Web Site' -Protocol https -HostHeader '{host}'
$binding.AddSslCertificate($new.Thumbprint, 'My')"""
