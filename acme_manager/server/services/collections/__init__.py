"""Collections: the one way to store, replicate, reload and restore a kind of record.

A service declares a kind (declaration.py), opens the kind (registry.py), and gets a `Collection` (collection.py). Only
the leader writes, along one of two paths:

    edit, delete    storage first, then the nodes' copies. A change is stored when the call returns.
    put, remove     the nodes' copies first, then storage, at the time that `Writes` states.

Both paths reach storage through the same step, which synchronizer.py specifies. stored.py and layouts.py map entries to
records in storage, and replicas.py holds a node's copy. `OnRestore` in common/storage/keys.py states the restore rule.
"""
