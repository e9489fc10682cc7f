"""Runs Pebble as the lab's ACME CA. Every name resolves to the lab's address, where Pebble validates HTTP-01."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

from scripts.packages.lab.processes import HOST_ADDRESS, make_lab_subfolder, run, start_daemon, wait_until

DIRECTORY_URL = f"https://{HOST_ADDRESS}:14000/dir"
_MANAGEMENT_ADDRESS = f"{HOST_ADDRESS}:15000"
_DNS_MANAGEMENT_ADDRESS = f"{HOST_ADDRESS}:8055"
# A program for the DNS provider `exec`. Old records don't disturb a validation, so the program removes none.
DNS_PROGRAM = f"""\
#!/bin/sh
test "$1" = present || exit 0
printf '{{"host": "%s", "value": "%s"}}' "$2" "$3" | curl --fail --data @- http://{_DNS_MANAGEMENT_ADDRESS}/set-txt
"""


def locate_https_certificate() -> Path:
    """Return the file with the self-signed certificate of the CA's HTTPS endpoint."""
    return make_lab_subfolder("ca") / "pebble.pem"


@cache
def fetch_root_certificate() -> str:
    """Return the root of the certificates that the CA issues, in PEM."""
    return run("curl", "--fail", "--cacert", locate_https_certificate(), f"https://{_MANAGEMENT_ADDRESS}/roots/0")


def add_address_record(name: str, address: str) -> None:
    """Make a name resolve to another address than the lab's."""
    record = json.dumps({"host": name, "addresses": [address]})
    run("curl", "--fail", "--data", record, f"http://{_DNS_MANAGEMENT_ADDRESS}/add-a")


def start_ca() -> None:
    """Start Pebble and its name server. The caller must forward port 80 to the nodes."""
    start_daemon(
        "dns",
        *("pebble-challtestsrv", f"-dns01={HOST_ADDRESS}:53", f"-defaultIPv4={HOST_ADDRESS}", "-defaultIPv6="),
        *("-http01=", "-https01=", "-tlsalpn01=", f"-management={_DNS_MANAGEMENT_ADDRESS}"),
    )
    start_pebble()


def start_pebble() -> None:
    """Start Pebble alone. The caller must run a name server at the lab's address."""
    certificate = locate_https_certificate()
    key = certificate.with_name("key.pem")
    run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
        *("-subj", "/CN=pebble", "-addext", f"subjectAltName=IP:{HOST_ADDRESS}", "-keyout", key, "-out", certificate),
    )
    settings = {
        "listenAddress": f"{HOST_ADDRESS}:14000",
        "managementListenAddress": _MANAGEMENT_ADDRESS,
        "certificate": str(certificate),
        "privateKey": str(key),
        "httpPort": 80,
        "tlsPort": 443,
    }
    config = certificate.with_name("pebble.json")
    config.write_text(json.dumps({"pebble": settings}))
    start_daemon(
        "pebble",
        *("env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0"),
        *("pebble", f"-config={config}", f"-dnsserver={HOST_ADDRESS}:53"),
    )
    wait_until("Pebble responds", lambda: run("curl", "--fail", "--cacert", certificate, DIRECTORY_URL))
