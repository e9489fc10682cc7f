"""Format versions of stored and shared data, so that nodes of different releases can run side by side.

Each node announces the newest version that it can read (`ring/member_registry.py`). Once all nodes can read a newer
version, the leader records that permanently in storage (`ring/storage_guard/identity.py`). From then on that version is
written; `Cluster.get_data_format` returns it.

A release has one new format. The changelog lists the format of each release.
"""

from __future__ import annotations

FIRST = 1
NEWEST = 38

RECORD_OWNER = ".acme-manager"
"""The `owner` of records other than certificates.

The Go original's cleanup reads all as certificates, and needs one.
"""
