"""Device types that the built-in deployment programs support, with their required variables and key types.

The tables in docs/deployment/devices.md are generated from this list. `-config-check` and the agent use it to validate
a destination before a deployment.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from acme_manager.agent.config.model import Destination
from acme_manager.common.config.schema import describe_misspelled_variable

# Values of the column "Tested" in the manual.
TESTED_WITH_MOCK = "mock"
NOT_TESTED = "no"
TESTED_WITH_DEVICE = "yes"


class DeviceType(msgspec.Struct, frozen=True):
    """A type of device without an agent, and the environment variables that its deployment program reads.

    A variable name may be followed by a colon and its usual value. Each value of one of the `slot_variables` identifies
    a slot that holds one certificate. Two slots with the same value are distinct only if the `scope_variables` differ.
    """

    name: str
    program: str = "acmesh"
    hook: str = ""  # the acme.sh deploy hook
    test_status: str = (
        NOT_TESTED  # tested with the real device, with a mock, or only read from documentation and sources
    )
    required_variables: tuple[str, ...] = ()
    common_variables: tuple[str, ...] = ()  # optional variables that most users set
    slot_variables: tuple[str, ...] = ()
    scope_variables: tuple[str, ...] = ()
    key_type_prefix: str = ""  # prefix of the supported key types; empty: all types
    limitations: str = ""  # version restrictions, as text for the manual


_PROXMOX_VARIABLE_SUFFIXES = ("SERVER", "USER", "API_TOKEN_NAME", "API_TOKEN_KEY")


def _build_proxmox_device_type(name: str, hook: str) -> DeviceType:
    server, user, token, key = (f"DEPLOY_{hook.upper()}_{suffix}" for suffix in _PROXMOX_VARIABLE_SUFFIXES)
    return DeviceType(
        name, hook=hook, required_variables=(key,), common_variables=(server, user, token), slot_variables=(server,)
    )


DEVICES = (
    DeviceType(
        "Any host with SSH and a shell",
        "ssh",
        test_status=TESTED_WITH_DEVICE,
        slot_variables=("KEY_PATH", "CERTIFICATE_PATH", "CHAIN_PATH", "FULLCHAIN_PATH"),
        scope_variables=("SSH_HOST", "SSH_PORT"),
    ),
    DeviceType(
        "AWS: load balancers, CloudFront, API gateways",
        "aws-acm",
        test_status=TESTED_WITH_MOCK,
        slot_variables=("ACM_ARN",),
        scope_variables=("AWS_REGION",),
        limitations="`key_type` can't be changed after the first delivery",
    ),
    DeviceType(
        "Dell iDRAC 9, HPE iLO 6, Supermicro, OpenBMC",
        "redfish",
        test_status=TESTED_WITH_MOCK,
        slot_variables=("REDFISH_URL",),
        scope_variables=("REDFISH_CERTIFICATE",),
    ),
    DeviceType(
        "Kubernetes TLS Secret",
        "kubernetes",
        test_status=TESTED_WITH_DEVICE,
        slot_variables=("SECRET_NAME",),
        scope_variables=("KUBECONFIG", "SECRET_NAMESPACE"),
    ),
    DeviceType("Azure Key Vault, Google Cloud, NetApp, Pure Storage", "ansible"),
    DeviceType("CacheFly", hook="cachefly", required_variables=("CACHEFLY_TOKEN",)),
    DeviceType(
        "Consul",
        hook="consul",
        required_variables=("CONSUL_HTTP_ADDR", "CONSUL_PREFIX"),
        common_variables=("CONSUL_HTTP_TOKEN",),
    ),
    DeviceType(
        "DirectAdmin",
        hook="directadmin",
        required_variables=tuple(f"DirectAdmin_{suffix}" for suffix in ("ENDPOINT", "USERNAME", "KEY", "MAIN_DOMAIN")),
        slot_variables=("DirectAdmin_MAIN_DOMAIN",),
        scope_variables=("DirectAdmin_ENDPOINT",),
    ),
    DeviceType(
        "FRITZ!Box",
        hook="fritzbox",
        required_variables=tuple(f"DEPLOY_FRITZBOX_{suffix}" for suffix in ("URL", "USERNAME", "PASSWORD")),
        slot_variables=("DEPLOY_FRITZBOX_URL",),
        limitations="only RSA keys before FRITZ!OS 8.25",
    ),
    DeviceType(
        "Gcore CDN", hook="gcore_cdn", required_variables=("DEPLOY_GCORE_CDN_USERNAME", "DEPLOY_GCORE_CDN_PASSWORD")
    ),
    DeviceType(
        "GitLab Pages",
        hook="gitlab",
        required_variables=("GITLAB_TOKEN", "GITLAB_PROJECT_ID", "GITLAB_DOMAIN"),
        slot_variables=("GITLAB_DOMAIN",),
    ),
    DeviceType("Kemp LoadMaster", hook="kemplm", required_variables=("DEPLOY_KEMP_URL", "DEPLOY_KEMP_TOKEN")),
    DeviceType(
        "Netlify",
        hook="netlify",
        required_variables=("Netlify_ACCESS_TOKEN", "Netlify_SITE_ID"),
        slot_variables=("Netlify_SITE_ID",),
    ),
    DeviceType(
        "OpenBao, HashiCorp Vault",
        hook="vault",
        required_variables=("VAULT_ADDR", "VAULT_TOKEN", "VAULT_PREFIX: secret/data"),
        common_variables=('VAULT_KV_V2: "1"',),
    ),
    DeviceType(
        "Palo Alto PAN-OS, Panorama",
        hook="panos",
        required_variables=("PANOS_HOST",),
        common_variables=("PANOS_USER", "PANOS_PASS"),
    ),
    DeviceType(
        "Peplink",
        hook="peplink",
        required_variables=("PEPLINK_Hostname", "PEPLINK_Username", "PEPLINK_Password"),
        slot_variables=("PEPLINK_Hostname",),
        scope_variables=("PEPLINK_Certtype", "PEPLINK_Port"),
    ),
    _build_proxmox_device_type("Proxmox Backup Server", "proxmoxbs"),
    _build_proxmox_device_type("Proxmox VE", "proxmoxve"),
    DeviceType(
        "Ruckus ZoneDirector, Unleashed",
        hook="ruckus",
        required_variables=("RUCKUS_USER", "RUCKUS_PASS"),
        common_variables=("RUCKUS_HOST",),
        slot_variables=("RUCKUS_HOST",),
        limitations="only RSA keys before Unleashed 200.13",
    ),
    DeviceType(
        "Synology DSM",
        hook="synology_dsm",
        common_variables=(
            *("SYNO_USERNAME", "SYNO_PASSWORD", "SYNO_HOSTNAME"),
            *("SYNO_SCHEME: https", 'SYNO_PORT: "5001"', 'SYNO_CREATE: "1"'),
        ),
        slot_variables=("SYNO_HOSTNAME",),
        scope_variables=("SYNO_CERTIFICATE", "SYNO_PORT"),
    ),
    DeviceType(
        "TrueNAS",
        hook="truenas",
        required_variables=("DEPLOY_TRUENAS_APIKEY",),
        common_variables=("DEPLOY_TRUENAS_HOSTNAME", "DEPLOY_TRUENAS_SCHEME: https"),
        slot_variables=("DEPLOY_TRUENAS_HOSTNAME",),
        limitations="only versions up to 25.10",
    ),
    DeviceType(
        "Zyxel GS1900",
        hook="zyxel_gs1900",
        common_variables=("DEPLOY_ZYXEL_SWITCH", "DEPLOY_ZYXEL_SWITCH_USER", "DEPLOY_ZYXEL_SWITCH_PASSWORD"),
        slot_variables=("DEPLOY_ZYXEL_SWITCH",),
        key_type_prefix="rsa",
        limitations="needs firmware 2.80 or later",
    ),
)
_DEVICES_BY_PROGRAM_AND_HOOK = {(device.program, device.hook): device for device in DEVICES}


def find_device_type(destination: Destination) -> DeviceType | None:
    """Return the device type of a destination, or None if it is not a listed type."""
    hook = destination.env.get("ACMESH_HOOK", "") if destination.program == "acmesh" else ""
    return _DEVICES_BY_PROGRAM_AND_HOOK.get((destination.program, hook))


def get_certificate_slots(destination: Destination) -> Mapping[str, tuple[str, ...]]:
    """Return the slots that a destination deploys to, by variable name. Each slot holds one certificate."""
    device = find_device_type(destination)
    env = destination.env
    if device is None:
        return {}
    scope = (device.program, device.hook, *(env.get(variable, "") for variable in device.scope_variables))
    return {name: (env[name], *scope) for name in device.slot_variables if env.get(name)}


def describe_missing_variables(destination: Destination) -> str:
    """Describe the variables that are missing or misspelt for the destination's device type; "" if none is."""
    device = find_device_type(destination)
    if device is None:
        return ""
    variable_names = [variable.partition(":")[0] for variable in (*device.required_variables, *device.common_variables)]
    missing = [name for name in variable_names[: len(device.required_variables)] if name not in destination.env]
    if missing:
        return f"needs {', '.join(missing)} in 'env'"
    return describe_misspelled_variable(destination.env, variable_names)


def describe_unsupported_key_type(destination: Destination, key_type: str) -> str:
    """Return the reason why the destination's device rejects this key type; "" if it may accept the type."""
    device = find_device_type(destination)
    if device is None or key_type.lower().startswith(device.key_type_prefix):
        return ""
    return (
        f"{device.name} does not support {key_type.lower()} keys: set 'key_type: {device.key_type_prefix}2048' on the "
        "certificate"
    )
