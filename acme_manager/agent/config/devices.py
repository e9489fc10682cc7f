"""Device types that the built-in deployment programs support, with their required variables and key types.

The tables in docs/deployment/devices.md are generated from this list. `-config-check` and the agent use it to validate
a destination before a deployment.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from acme_manager.agent.config.model import Destination
from acme_manager.config.schema import misspelt

# Values of the column "Tested" in the manual.
MOCK = "mock"
READ = "no"
REAL = "yes"


class Device(msgspec.Struct, frozen=True):
    """A type of device without an agent, and the environment variables that its deployment program reads.

    A variable name may be followed by a colon and its usual value. Each value of one of the `slot_variables` identifies
    a slot that holds one certificate. Two slots with the same value are distinct only if the `scope_variables` differ.
    """

    name: str
    program: str = "acmesh"
    hook: str = ""  # the acme.sh deploy hook
    tried: str = READ  # tested with the real device, with a mock, or only read from documentation and sources
    needed: tuple[str, ...] = ()
    usual: tuple[str, ...] = ()  # optional variables that most users set
    places: tuple[str, ...] = ()
    apart: tuple[str, ...] = ()
    keys: str = ""  # prefix of the supported key types; empty: all types
    limits: str = ""  # version restrictions, as text for the manual


_PROXMOX = ("SERVER", "USER", "API_TOKEN_NAME", "API_TOKEN_KEY")


def _proxmox(name: str, hook: str) -> Device:
    server, user, token, key = (f"DEPLOY_{hook.upper()}_{suffix}" for suffix in _PROXMOX)
    return Device(name, hook=hook, needed=(key,), usual=(server, user, token), places=(server,))


DEVICES = (
    Device(
        "Any host with SSH and a shell",
        "ssh",
        tried=REAL,
        places=("KEY_PATH", "CERTIFICATE_PATH", "CHAIN_PATH", "FULLCHAIN_PATH"),
        apart=("SSH_HOST", "SSH_PORT"),
    ),
    Device(
        "AWS: load balancers, CloudFront, API gateways",
        "aws-acm",
        tried=MOCK,
        places=("ACM_ARN",),
        apart=("AWS_REGION",),
        limits="`key_type` can't be changed after the first delivery",
    ),
    Device(
        "Dell iDRAC 9, HPE iLO 6, Supermicro, OpenBMC",
        "redfish",
        tried=MOCK,
        places=("REDFISH_URL",),
        apart=("REDFISH_CERTIFICATE",),
    ),
    Device(
        "Kubernetes TLS Secret",
        "kubernetes",
        tried=REAL,
        places=("SECRET_NAME",),
        apart=("KUBECONFIG", "SECRET_NAMESPACE"),
    ),
    Device("Azure Key Vault, Google Cloud, NetApp, Pure Storage", "ansible"),
    Device("CacheFly", hook="cachefly", needed=("CACHEFLY_TOKEN",)),
    Device("Consul", hook="consul", needed=("CONSUL_HTTP_ADDR", "CONSUL_PREFIX"), usual=("CONSUL_HTTP_TOKEN",)),
    Device(
        "DirectAdmin",
        hook="directadmin",
        needed=tuple(f"DirectAdmin_{suffix}" for suffix in ("ENDPOINT", "USERNAME", "KEY", "MAIN_DOMAIN")),
        places=("DirectAdmin_MAIN_DOMAIN",),
        apart=("DirectAdmin_ENDPOINT",),
    ),
    Device(
        "FRITZ!Box",
        hook="fritzbox",
        needed=tuple(f"DEPLOY_FRITZBOX_{suffix}" for suffix in ("URL", "USERNAME", "PASSWORD")),
        places=("DEPLOY_FRITZBOX_URL",),
        limits="only RSA keys before FRITZ!OS 8.25",
    ),
    Device("Gcore CDN", hook="gcore_cdn", needed=("DEPLOY_GCORE_CDN_USERNAME", "DEPLOY_GCORE_CDN_PASSWORD")),
    Device(
        "GitLab Pages",
        hook="gitlab",
        needed=("GITLAB_TOKEN", "GITLAB_PROJECT_ID", "GITLAB_DOMAIN"),
        places=("GITLAB_DOMAIN",),
    ),
    Device("Kemp LoadMaster", hook="kemplm", needed=("DEPLOY_KEMP_URL", "DEPLOY_KEMP_TOKEN")),
    Device("Netlify", hook="netlify", needed=("Netlify_ACCESS_TOKEN", "Netlify_SITE_ID"), places=("Netlify_SITE_ID",)),
    Device(
        "OpenBao, HashiCorp Vault",
        hook="vault",
        tried=REAL,
        needed=("VAULT_ADDR", "VAULT_TOKEN", "VAULT_PREFIX: secret/data"),
        usual=('VAULT_KV_V2: "1"',),
    ),
    Device(
        "Palo Alto PAN-OS, Panorama",
        hook="panos",
        tried=MOCK,
        needed=("PANOS_HOST",),
        usual=("PANOS_USER", "PANOS_PASS"),
    ),
    Device(
        "Peplink",
        hook="peplink",
        needed=("PEPLINK_Hostname", "PEPLINK_Username", "PEPLINK_Password"),
        places=("PEPLINK_Hostname",),
        apart=("PEPLINK_Certtype", "PEPLINK_Port"),
    ),
    _proxmox("Proxmox Backup Server", "proxmoxbs"),
    _proxmox("Proxmox VE", "proxmoxve"),
    Device(
        "Ruckus ZoneDirector, Unleashed",
        hook="ruckus",
        needed=("RUCKUS_USER", "RUCKUS_PASS"),
        usual=("RUCKUS_HOST",),
        places=("RUCKUS_HOST",),
        limits="only RSA keys before Unleashed 200.13",
    ),
    Device(
        "Synology DSM",
        hook="synology_dsm",
        usual=(
            *("SYNO_USERNAME", "SYNO_PASSWORD", "SYNO_HOSTNAME"),
            *("SYNO_SCHEME: https", 'SYNO_PORT: "5001"', 'SYNO_CREATE: "1"'),
        ),
        places=("SYNO_HOSTNAME",),
        apart=("SYNO_CERTIFICATE", "SYNO_PORT"),
    ),
    Device(
        "TrueNAS",
        hook="truenas",
        needed=("DEPLOY_TRUENAS_APIKEY",),
        usual=("DEPLOY_TRUENAS_HOSTNAME", "DEPLOY_TRUENAS_SCHEME: https"),
        places=("DEPLOY_TRUENAS_HOSTNAME",),
        limits="only versions up to 25.10",
    ),
    Device(
        "Zyxel GS1900",
        hook="zyxel_gs1900",
        usual=("DEPLOY_ZYXEL_SWITCH", "DEPLOY_ZYXEL_SWITCH_USER", "DEPLOY_ZYXEL_SWITCH_PASSWORD"),
        places=("DEPLOY_ZYXEL_SWITCH",),
        keys="rsa",
        limits="needs firmware 2.80 or later",
    ),
)
_KNOWN = {(device.program, device.hook): device for device in DEVICES}


def device_of(destination: Destination) -> Device | None:
    """Return the device type of a destination, or None if it is not a listed type."""
    hook = destination.env.get("ACMESH_HOOK", "") if destination.program == "acmesh" else ""
    return _KNOWN.get((destination.program, hook))


def places_of(destination: Destination) -> Mapping[str, tuple[str, ...]]:
    """Return the slots that a destination deploys to, by variable name. Each slot holds one certificate."""
    device = device_of(destination)
    env = destination.env
    if device is None:
        return {}
    scope = (device.program, device.hook, *(env.get(variable, "") for variable in device.apart))
    return {name: (env[name], *scope) for name in device.places if env.get(name)}


def lacks(destination: Destination) -> str:
    """Describe the variables that are missing or misspelt for the destination's device type; "" if none is."""
    device = device_of(destination)
    if device is None:
        return ""
    variable_names = [variable.partition(":")[0] for variable in (*device.needed, *device.usual)]
    missing = [name for name in variable_names[: len(device.needed)] if name not in destination.env]
    if missing:
        return f"needs {', '.join(missing)} in 'env'"
    return misspelt(destination.env, variable_names)


def unfit(destination: Destination, key_type: str) -> str:
    """Return the reason why the destination's device rejects this key type; "" if it may accept the type."""
    device = device_of(destination)
    if device is None or key_type.lower().startswith(device.keys):
        return ""
    return (
        f"{device.name} does not support {key_type.lower()} keys: set 'key_type: {device.keys}2048' on the certificate"
    )
