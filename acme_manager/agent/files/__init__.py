"""The files on the host: versions, keys, formats, folders, and who may read them.

Begin with `certificate_files.py`, which has all that others do with them, then `install.py`, where a version takes the
place of another.
"""
