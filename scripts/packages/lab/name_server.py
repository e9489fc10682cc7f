"""Runs Knot as the lab's name server. Pebble's name server lacks the SOA records that nodes need to verify names."""

from __future__ import annotations

from collections.abc import Mapping

from scripts.packages.lab.processes import HOST_ADDRESS, make_lab_subfolder, run, start_daemon, wait_until

_ZONE = "example.com"
_CONFIG = f"""\
server:
  listen: {HOST_ADDRESS}@53
  rundir: {{folder}}
database:
  storage: {{folder}}
zone:
  - domain: .
    file: {{folder}}/root.zone
  - domain: {_ZONE}
    file: {{folder}}/{_ZONE}.zone
"""
_COMMON_RECORDS = f"""\
@ 60 SOA ns.{_ZONE}. hostmaster.{_ZONE}. 1 3600 600 86400 60
@ 60 NS ns.{_ZONE}.
ns.{_ZONE}. 60 A {HOST_ADDRESS}
"""


def start_name_server(addresses_by_name: Mapping[str, str]) -> None:
    """Serve the root zone and example.com, in which only the given names exist."""
    folder = make_lab_subfolder("dns")
    records = "".join(f"{name}. 60 A {address}\n" for name, address in addresses_by_name.items())
    (folder / "root.zone").write_text(f"{_COMMON_RECORDS}{_ZONE}. 60 NS ns.{_ZONE}.\n")
    (folder / f"{_ZONE}.zone").write_text(_COMMON_RECORDS + records)
    (folder / "knot.conf").write_text(_CONFIG.format(folder=folder))
    start_daemon("dns", "knotd", "--config", folder / "knot.conf")
    wait_until("the name server responds", lambda: run("getent", "hosts", f"ns.{_ZONE}"))
