"""Runs external programs: executes exactly the file whose checksum was verified, and leaves no processes behind."""
