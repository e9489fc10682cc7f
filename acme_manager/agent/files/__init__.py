"""Certificate files on the host: versions, keys, formats, folders and permissions.

Start with `certificate_files.py`, the interface that the rest of the agent uses. `install.py` switches between versions
atomically.
"""
