"""The command `operation`, which changes many certificates at once."""
