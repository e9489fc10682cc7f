"""Storage that comes with the server: an OpenBao that it starts, configures and looks after.

Everything that stores, replicates or encrypts is OpenBao's. The nodes create one storage, whichever of them starts
first, and none of them goes on with data that the others have left behind. No person needs a root token.

Public modules: `supervisor` runs a `node`, with what `folder` and `metrics` describe; `administration` and `snapshots`
are for administrators, `admin_client` calls a running OpenBao, and `program` finds it. Begin with `supervisor.py`, then
`decisions.py`, which is pure.
"""
