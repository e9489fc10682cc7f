"""Runs external programs: exactly the file that was checked, and without leaving processes behind."""
