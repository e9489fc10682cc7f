"""Converts each record to its current shape as it is read. See "Record conversion" in docs/internals/storage.md.

A converter is a pure function. It accepts every shape that any release or the Go program has stored, and returns its
argument itself if that has the current shape. The previous release must read the result with the same meaning, because
the next change of the record stores the result. A damaged record stays as it is, so that its reader reports the damage.
"""
