"""Embedded storage: an OpenBao that the server starts, configures and supervises.

OpenBao does all storing, replication and encryption. The nodes create exactly one storage cluster, whichever node
starts first, and no node continues with data that the others have abandoned. Nobody needs a root token.

Public modules: `supervisor` runs a `node`, with its `folder` and `metrics`. `administration` and `snapshots` implement
the administrators' commands, `admin_client` calls a running OpenBao, and `program` finds the binary. Start reading at
`supervisor.py`, then `decisions.py`, which is pure.
"""
